"""Tells other nodes which classes have the same name in different modules (spec VALUE-11).

A node that receives the unknown class `b:Created`, and has only `a:Created`, must decide whether the class has
moved to another module or is a different one. It cannot stop to ask, because it decodes each frame on arrival
and in order. Nodes therefore advertise the name collisions that they know in advance: after the handshake, and
again before they send a name that adds a collision.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from casty.actor import Receiver
from casty.base.subclasses import subclasses_of
from casty.base.text import shown
from casty.errors import UnknownTypeError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.raft.types import NodeId
from casty.serialization.packing import is_array, pack, unpack
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import Groups, Relocations, find_candidates
from casty.serialization.wire_names import is_local, qualname_in, wire_name
from casty.wire.messages import Peers

REPORT_BYTES_MAX: Final = 32 << 10
"""The maximum size of a report, which is enough for about a thousand colliding names."""

SENDER_NAMES_MAX: Final = 256
"""The most names that a sender may report for one qualified name. It bounds the cost of decoding a value."""

NO_REPORT: Final = b""
"""What a node advertises if its collisions do not fit in a report."""

type Group = tuple[str, ...]
"""Sorted wire names that have the same qualified name, and coexisted in one application version."""


class CollisionGossip(MeshObserver):
    """Tracks which classes share a qualified name across modules, and exchanges that with the peers.

    A node needs this to tell a class that has moved from another class of the same name. Each set of such
    classes is a *group*, and a *report* is the encoded list of all the groups that a node knows. Groups come
    from this node, its peers and the store, and are never forgotten. The report of a peer without the member
    role applies only to that peer's own frames.
    """

    def __init__(self, node: Node, mesh: Mesh, types: TypeRegistry) -> None:
        self.report = pack([])
        """The encoded groups that this node advertises, or `NO_REPORT`."""
        self.groups: dict[str, set[Group]] = {}
        """The known groups, by qualified name."""
        self._node = node
        self._mesh = mesh
        self._types = types
        self._local = Relocations(types, lambda name: ())
        self._read_store: Callable[[], Groups] = tuple
        self._reports: dict[Connection, bytes] = {}
        self._awaited: set[Connection] = set()
        """The dialed connections on which no PEER_LIST has followed the hello yet."""
        self._has_heard_member = False
        self._type_names: object = None
        """The result of `TypeRegistry.names` when it was last read. It is replaced whenever it changes."""
        self._actor_classes: set[str] = set()
        """The wire names of the actor classes whose collisions have been collected."""
        mesh.subscribe(self)
        mesh.collision_report = self._current_report
        node.on_tick(self.refresh)

    def read_store_with(self, read: Callable[[], Groups]) -> None:
        """Set the function that reads from the store which classes are known to share a name.

        The function may omit what it has returned before.
        """
        self._read_store = read

    # Collecting and advertising.

    def refresh(self) -> None:
        """Collect new class name collisions from this process and the store, and advertise them to peers."""
        if self._types.names() is not self._type_names:
            self._add_local()
        self._add(self._read_store())

    def before_first_send(self) -> None:
        """Tell the peers about classes that share a name, before a class is first used in a message to them."""
        if self._mesh.routes.all():  # otherwise the first handshake collects them
            self._add_local()

    def add_actor_class(self, name: str) -> None:
        """Record and advertise any local actor classes that have the same name as this one in other modules.

        `name` is the class's wire name. Call this before a lookup uses that name.
        """
        if name in self._actor_classes:
            return
        self._actor_classes.add(name)
        qualname = qualname_in(name)
        group = {wire_name(cls) for cls in _subclasses(Receiver) if cls.__qualname__ == qualname}
        if len(group) > 1:
            self._add([group])

    def _add_local(self) -> None:
        self._type_names = self._types.names()
        self._add(self._local.local_collisions().values())

    def _current_report(self) -> bytes:
        self.refresh()
        return self.report

    def _new_among(self, groups: Groups) -> set[Group]:
        ordered = (tuple(sorted(group)) for group in groups)
        return {group for group in ordered if group not in self.groups.get(qualname_in(group[0]), ())}

    def _encode_with(self, new: Collection[Group]) -> bytes:
        """Encode the known name collisions together with `new`, as a report for the peers.

        Return `NO_REPORT` if the result would exceed `REPORT_BYTES_MAX`.
        """
        known = [group for groups in self.groups.values() for group in groups]
        report = pack([list(group) for group in sorted([*known, *new])])
        return report if len(report) <= REPORT_BYTES_MAX else NO_REPORT

    def _add(self, groups: Groups) -> None:
        new = self._new_among(groups)
        if not new:
            return
        report = self._encode_with(new)
        for group in new:
            self.groups.setdefault(qualname_in(group[0]), set()).add(group)
        if report != self.report:
            self.report = report
            self._mesh.advertise_collisions(report, filter(self._may_read_reports, self._mesh.routes.all()))

    def _may_read_reports(self, connection: Connection) -> bool:
        """Return whether a peer may understand reports of name collisions.

        It may if it has sent one, or if its first report could still be on its way.
        """
        return connection in self._reports or connection in self._awaited

    def peer_up(self, connection: Connection) -> None:
        if connection.dial is not None:
            self._awaited.add(connection)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        self._awaited.discard(connection)
        report = message.collisions
        if report is None or connection.server is None:
            return
        if len(report) > REPORT_BYTES_MAX:
            report = NO_REPORT
        if connection not in self._reports and report != self.report:
            # This node's report may have changed since the handshake.
            self._mesh.advertise_collisions(self.report, [connection])
        self._reports[connection] = report
        if connection.role is MEMBER and self._adopt(report) and connection.hello and connection.hello.member:
            self._has_heard_member = True

    def _adopt(self, report: bytes) -> bool:
        """Merge the name collisions that a peer has reported into this node's, and return whether that worked.

        It fails if the report is invalid, or if the merged report would be too large.
        """
        if report == self.report:
            return report != NO_REPORT
        reported = _parse_report(report)
        if reported is None:
            return False
        new = self._new_among(group for groups in reported.values() for group in groups)
        if new and self._encode_with(new) == NO_REPORT:
            return False
        self._add(new)
        return True

    def connection_ended(self, connection: Connection) -> None:
        self._awaited.discard(connection)
        self._reports.pop(connection, None)

    # Resolving names.

    def groups_for(self, name: str) -> Groups:
        """Return the known sets of distinct classes that are named like `name`, apart from their modules.

        `name` has the form `module:Class`. The sets include those reported by the node whose message is being
        decoded.

        Raises `UnknownTypeError` if too little is known to tell whether the class has moved to another module.
        """
        return self._groups_for(name, self._mesh.sender)

    def is_moved_actor_class(self, found: str, expected: type, node_id: NodeId) -> bool:
        """Return whether the actor class that node `node_id` calls `found` is `expected`, in another module.

        Return False if the two names are equal, or if too little is known to tell.
        """
        wanted = wire_name(expected)
        sender = self._mesh.routes.to(node_id, "actor", MEMBER)
        if found == wanted or sender is None or is_local(expected):
            return False
        self.add_actor_class(wanted)
        with suppress(UnknownTypeError):
            return bool(find_candidates(found, [wanted], self._groups_for(found, sender)))
        return False

    def _groups_for(self, name: str, sender: Connection | None) -> Groups:
        if not self._node.options.member and not self._has_heard_member:
            raise _undecided(name, "no member has reported the cluster's name collisions")
        self.refresh()
        qualname = qualname_in(name)
        known = self.groups.get(qualname, ())
        if sender is None or sender.server is None:  # clients send no reports
            return known
        reported = _parse_report(self._reports.get(sender, NO_REPORT))
        if reported is None or sum(map(len, reported.get(qualname, ()))) > SENDER_NAMES_MAX:
            raise _undecided(
                name, f"node {sender.node_id} has not reported its name collisions, or has too many"
            )
        return [*known, *reported.get(qualname, ())]


def _undecided(name: str, why: str) -> UnknownTypeError:
    return UnknownTypeError(
        f"type {shown(name)} is not registered on this node, which cannot tell whether the class has moved: "
        f"{why}. If it has moved, call register_type(cls, {shown(name)})"
    )


# Every connection brings a copy of its peer's report, but the reports of a cluster converge.
@lru_cache(maxsize=8)
def _parse_report(report: bytes) -> Mapping[str, list[Group]] | None:
    """Decode a peer's list of classes that share a name, keyed by that name. Return None if it is invalid."""
    try:
        groups: Any = unpack(report)
    except Exception:
        return None
    if not is_array(groups):
        return None
    by_qualname: dict[str, list[Group]] = {}
    for group in groups:
        if not is_array(group) or not all(type(name) is str for name in group):
            return None
        qualnames = set(map(qualname_in, group))
        if len(qualnames) != 1:
            return None
        by_qualname.setdefault(qualnames.pop(), []).append(tuple(group))
    return by_qualname


def _subclasses(base: type[object]) -> Iterator[type]:
    """Yield the direct and indirect subclasses of `base`, except those defined inside a function."""
    for cls in subclasses_of(base):
        if not is_local(cls):
            yield cls
            yield from _subclasses(cls)
