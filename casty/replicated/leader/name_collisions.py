"""The store's list of namesakes: classes with one name that a version has had side by side (spec VALUE-11).

`NameCollisions` writes it on the leader, and `NameCollisionCache` reads it for a client.
"""

from __future__ import annotations

from typing import Any, cast

from casty.base.sorted_map import SortedMap
from casty.log.members.schemas import MemberSchemas
from casty.network.node import Node
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.store.keys import NAME_COLLISIONS
from casty.replicated.store.state_machine import Writes
from casty.values.packing import pack, unpack
from casty.values.registry import qualname_in
from casty.values.relocation import Relocations, find_collisions


def stored_groups(data: SortedMap, qualname: str) -> list[list[str]]:
    stored = data.get(NAME_COLLISIONS + qualname.encode())
    return [] if stored is None else cast("list[list[str]]", unpack(stored))


class NameCollisions(PipelineObserver):
    """A leader lists its namesakes before its first transaction, and later imports at the next tick."""

    def __init__(
        self, node: Node, pipeline: Pipeline, compatibility: MemberSchemas, moves: Relocations
    ) -> None:
        self._pipeline = pipeline
        self._compatibility = compatibility
        self._moves = moves
        self._listed: dict[str, list[str]] = {}
        pipeline.subscribe(self)
        node.on_tick(self.store)  # a program may import modules later

    def pending_state_begins(self) -> None:
        self._listed = {}
        self.store()

    def store(self) -> None:
        """Appends the groups that the store lacks, if this node leads."""
        pipeline = self._pipeline
        if not pipeline.is_ready or not self._compatibility.here.classes:
            return
        if (own := self._moves.local_collisions()) == self._listed:
            return
        self._listed, has_news = own, False
        for qualname, group in own.items():
            groups = stored_groups(pipeline.pending.data, qualname)
            if not any(set(group) <= set(each) for each in groups):
                writes = Writes()
                writes.keys[NAME_COLLISIONS + qualname.encode()] = pack([*groups, group])
                pipeline.commit(writes, Priority.EXEMPT)
                has_news = True
        if has_news:
            pipeline.change(lambda pending: None).add_done_callback(lambda it: it.cancelled() or it.exception())

    def answer(self, data: SortedMap, name: str) -> dict[str, Any]:
        """For the op `namesakes`. A member that has not led yet may answer queries, so its types count, too."""
        qualname, here = qualname_in(name), self._compatibility.here.types or {}
        reported = [schema.types or {} for schema in self._compatibility.members.values() if schema is not None]
        versions = [
            self._moves.local_collisions(),
            *(find_collisions(each) for each in reported if each.keys() != here.keys()),
        ]
        return {
            "groups": stored_groups(data, qualname) + [own[qualname] for own in versions if qualname in own]
        }
