"""Records classes that share a name but coexist in different modules (spec VALUE-11).

Such classes must never be mistaken for one class that was relocated. The leader writes them to the store,
and clients read them through `NameCollisionCache`.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, cast

from casty.base.sorted_map import OrderedMap
from casty.node.node import Node
from casty.raft_host.members.schemas import MemberSchemas
from casty.remote.collision_gossip import NO_REPORT, CollisionGossip
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.protocol.codecs import Codecs
from casty.replicated.store.keys import NAME_COLLISIONS
from casty.replicated.store.state_machine import Store, Writes
from casty.serialization.packing import pack, unpack
from casty.serialization.relocation import Groups, find_collisions
from casty.serialization.wire_names import qualname_in

ADVERTISED: Final = ":"
"""Precedes the qualified name in the store key of groups that nodes have advertised."""

SENT: Final = "::"
"""Precedes the qualified name in the store key of groups with a class that actors cannot store."""


def stored_groups(data: OrderedMap, qualname: str) -> list[list[str]]:
    stored = data.get(NAME_COLLISIONS + qualname.encode())
    if stored is None:
        return []
    return cast("list[list[str]]", unpack(stored))


def actor_groups(data: OrderedMap, name: str) -> list[list[str]]:
    """Return the stored groups that apply to a wire name that a replicated actor wrote."""
    return stored_groups(data, qualname_in(name))


def member_groups(data: OrderedMap, name: str) -> list[list[str]]:
    """Return the stored groups that apply to a wire name that a caller or worker wrote."""
    sent = stored_groups(data, SENT + qualname_in(name))
    return actor_groups(data, name) + [group for group in sent if name in group]


def _store_groups(pipeline: Pipeline, groups: Iterable[tuple[str, Sequence[str]]]) -> None:
    """Store each group under its qualified name, unless a group that is stored there includes it."""
    has_news = False
    for qualname, group in groups:
        stored = stored_groups(pipeline.pending.data, qualname)
        if not any(set(group) <= set(each) for each in stored):
            writes = Writes()
            writes.keys[NAME_COLLISIONS + qualname.encode()] = pack([*stored, list(group)])
            pipeline.commit(writes, Priority.EXEMPT)
            has_news = True
    if has_news:
        # Nothing awaits this future. Retrieve its exception so that asyncio does not log it.
        pipeline.change(lambda pending: None).add_done_callback(lambda it: it.cancelled() or it.exception())


class NameCollisions(PipelineObserver):
    """Records in the store which of the leader's classes share a name.

    This happens before the leader's first transaction, and periodically after that.
    """

    def __init__(self, node: Node, pipeline: Pipeline, schemas: MemberSchemas, codecs: Codecs) -> None:
        self._pipeline = pipeline
        self._schemas = schemas
        self._relocations = codecs.member_relocations
        self._actor_relocations = codecs.actor_relocations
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
        own = self._actor_relocations.local_collisions()
        for qualname, group in self._relocations.local_collisions().items():
            if group != own.get(qualname):
                own[SENT + qualname] = group
        if own == self._listed:
            return
        self._listed = own
        _store_groups(pipeline, own.items())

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
        storable = stored_groups(data, qualname)
        current = [own[qualname] for own in versions if qualname in own]
        return {"groups": storable + stored_groups(data, SENT + qualname) + current, "storable": storable}


class AdvertisedCollisions(PipelineObserver):
    """Connects `CollisionGossip` to the store, so that the collisions of hosts survive a full restart.

    Advertised groups have their own keys, and never apply to stored values. Otherwise any non-member node could
    make the stored values of a moved class unreadable, without passing the compatibility check.
    """

    def __init__(
        self,
        node: Node,
        pipeline: Pipeline,
        store: Store,
        gossip: CollisionGossip,
        *,
        has_shard_tables: Callable[[OrderedMap], bool],
    ) -> None:
        self._has_shard_tables = has_shard_tables
        self._pipeline = pipeline
        self._store = store
        self._gossip = gossip
        self._read_revision: bytes | None = None
        self._read_records: list[tuple[bytes, bytes]] = []
        self._stored_report: bytes | None = None
        gossip.read_store_with(self._read_if_changed)
        pipeline.subscribe(self)
        node.on_tick(self._store_if_changed)

    def groups_for(self, name: str) -> list[list[str]]:
        """Return the groups that this node knows for the qualified name of a type."""
        self._gossip.refresh()
        return [list(group) for group in sorted(self._gossip.groups.get(qualname_in(name), ()))]

    def _read_if_changed(self) -> Groups:
        """Return all stored groups if they have changed since the previous call, and otherwise none."""
        if self._store.revision == self._read_revision:
            return []
        self._read_revision = self._store.revision
        records = list(self._store.data.with_prefix(NAME_COLLISIONS))
        if records == self._read_records:
            return []
        self._read_records = records
        return [group for _, value in records for group in cast("list[list[str]]", unpack(value))]

    def pending_state_begins(self) -> None:
        self._stored_report = None

    def _store_if_changed(self) -> None:
        """Store the known groups if this node leads a cluster that has distributed actors."""
        pipeline = self._pipeline
        report = self._gossip.report
        if not pipeline.is_ready or not self._gossip.groups or report in (self._stored_report, NO_REPORT):
            return
        if self._has_shard_tables(pipeline.pending.data):
            self._stored_report = report
            known = sorted(self._gossip.groups.items())
            _store_groups(
                pipeline, [(ADVERTISED + name, group) for name, groups in known for group in sorted(groups)]
            )
