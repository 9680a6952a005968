"""Records classes that share a name but coexist in different modules (spec VALUE-11).

Such classes must never be mistaken for one class that was relocated. The leader writes them to the store,
and clients read them through `NameCollisionCache`.
"""

from __future__ import annotations

from typing import Any, cast

from casty.base.sorted_map import OrderedMap
from casty.log.members.schemas import MemberSchemas
from casty.node.node import Node
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.store.keys import NAME_COLLISIONS
from casty.replicated.store.state_machine import Writes
from casty.values.packing import pack, unpack
from casty.values.registry import qualname_in
from casty.values.relocation import Relocations, find_collisions


def stored_groups(data: OrderedMap, qualname: str) -> list[list[str]]:
    stored = data.get(NAME_COLLISIONS + qualname.encode())
    if stored is None:
        return []
    return cast("list[list[str]]", unpack(stored))


class NameCollisions(PipelineObserver):
    """Records in the store which of the leader's classes share a name.

    This happens before the leader's first transaction, and periodically after that.
    """

    def __init__(
        self, node: Node, pipeline: Pipeline, schemas: MemberSchemas, relocations: Relocations
    ) -> None:
        self._pipeline = pipeline
        self._schemas = schemas
        self._relocations = relocations
        self._listed: dict[str, list[str]] = {}
        pipeline.subscribe(self)
        node.on_tick(self.store)  # a program may import modules later

    def pending_state_begins(self) -> None:
        self._listed = {}
        self.store()

    def store(self) -> None:
        """Write any name collisions that are not stored yet, if this node is the leader."""
        pipeline = self._pipeline
        if not pipeline.is_ready or not self._schemas.here.classes:
            return
        own = self._relocations.local_collisions()
        if own == self._listed:
            return
        self._listed = own
        has_news = False
        for qualname, group in own.items():
            groups = stored_groups(pipeline.pending.data, qualname)
            if not any(set(group) <= set(each) for each in groups):
                writes = Writes()
                writes.keys[NAME_COLLISIONS + qualname.encode()] = pack([*groups, group])
                pipeline.commit(writes, Priority.EXEMPT)
                has_news = True
        if has_news:
            # Nothing awaits this future. Retrieve its exception so that asyncio does not log it.
            pipeline.change(lambda pending: None).add_done_callback(lambda it: it.cancelled() or it.exception())

    def answer(self, data: OrderedMap, name: str) -> dict[str, Any]:
        """Return the known collisions for a type name, as the reply to the `namesakes` operation.

        Followers' types are included: they answer queries, but may never have led and stored their collisions.
        """
        qualname = qualname_in(name)
        here = self._schemas.here.types or {}
        reported = [schema.types or {} for schema in self._schemas.members.values() if schema is not None]
        versions = [
            self._relocations.local_collisions(),
            *(find_collisions(each) for each in reported if each.keys() != here.keys()),
        ]
        return {
            "groups": stored_groups(data, qualname) + [own[qualname] for own in versions if qualname in own]
        }
