"""The tables of a node's connections, by node and lane (`actor` or `raft`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field

from casty.base.containers import OrderedSet
from casty.network.address import Address, parse_address
from casty.network.connection import LINGER_SECONDS, Connection
from casty.network.duplicate_ids import DuplicateIds
from casty.raft.types import ClusterId, NodeId, ServerId
from casty.wire.messages import Hello


@dataclass(slots=True)
class Routes:
    """The connections of one node: `dialed` by it, and `accepted` from others."""

    dialed: dict[tuple[NodeId, str], Connection] = field(default_factory=dict["tuple[NodeId, str]", Connection])
    accepted: dict[tuple[NodeId, str], Connection] = field(
        default_factory=dict["tuple[NodeId, str]", Connection]
    )
    reverse: dict[tuple[NodeId, str], Connection] = field(
        default_factory=dict["tuple[NodeId, str]", Connection]
    )
    """The accepted connections that carry this node's own frames, because it cannot dial the other node
    (PEER-13)."""
    pending: OrderedSet[Connection] = field(default_factory=OrderedSet["Connection"])
    """The connections whose hello is not accepted yet."""
    in_id_conflict: set[Connection] = field(default_factory=set[Connection])
    """The pending connections that claim a node id which another connection has (spec HELLO-7)."""
    dial_limits: dict[NodeId, asyncio.TimerHandle] = field(default_factory=dict["NodeId", asyncio.TimerHandle])
    """Until when this node may try to dial each connected node before it uses the connections of that one."""
    duplicates: DuplicateIds = field(default_factory=DuplicateIds)

    def record_duplicate(self, connection: Connection, hello: Hello, now: float) -> None:
        """Notes that the sender is refused because another process has its node id."""
        self.duplicates.record(
            hello, str(address_of(connection, hello)), now, was_dialed=connection.dial is not None
        )

    def running_duplicates(self, now: float) -> list[tuple[str, str]]:
        """The node ids and addresses of the processes that are refused for that reason."""
        return self.duplicates.running(now, {each.boot_id for each in self.all() if each.is_open})

    def all(self) -> list[Connection]:
        return [*self.pending, *self.dialed.values(), *self.accepted.values()]

    def of(self, node_id: NodeId) -> list[Connection]:
        """The connections with that node, dialed and accepted."""
        both = [*self.dialed.items(), *self.accepted.items()]
        return [connection for (who, _), connection in both if who == node_id]

    async def close(self, others: Iterable[Connection] = ()) -> None:
        """Closes all connections, and the others. Waits up to LINGER_SECONDS until their queued frames are
        sent."""
        connections = [*self.all(), *others]
        for connection in connections:
            connection.close()
        try:
            async with asyncio.timeout(LINGER_SECONDS):
                await asyncio.gather(*(connection.closed() for connection in connections))
        except TimeoutError:
            for connection in connections:
                connection.disown()

    def to(self, node_id: NodeId, lane: str) -> Connection | None:
        """The open connection for this node's own frames to that node; None if there is none (spec PEER-6,
        PEER-13).

        In the lane `actor`, a reverse connection stays in use while it is open, even if the node can be dialed
        now. Otherwise a later frame could overtake an earlier one. The Raft core begins anew on a new
        connection (LEADER-7), so it always uses the one that this node dialed.
        """
        dialed = self.dialed.get((node_id, lane))
        if dialed is not None and not dialed.is_open:
            dialed = None
        if self.reverse and (dialed is None or lane != "raft"):
            reverse = self.reverse.get((node_id, lane))
            if reverse is not None and reverse.is_open:
                return reverse
        return dialed

    def to_all(self, lane: str) -> list[Connection]:
        """The connections for this node's own frames to all nodes, one for each node."""
        nodes = {who: None for who, each in [*self.dialed, *self.reverse] if each == lane}
        connections = (self.to(who, lane) for who in nodes)
        return [connection for connection in connections if connection is not None]

    def reverse_to(self, node_id: NodeId, lane: str) -> Connection | None:
        """An open connection that the other node dialed for this lane or for all lanes; None if there is
        none."""
        connections = (self.accepted.get((node_id, each)) for each in (lane, "all"))
        return next(
            (connection for connection in connections if connection is not None and connection.is_open), None
        )

    def clusters(self) -> dict[ServerId, ClusterId]:
        """The clusters to which connected members have announced to belong."""
        members = (
            connection for connection in self.all() if connection.hello is not None and connection.hello.member
        )
        return {
            connection.server: connection.cluster_id
            for connection in members
            if connection.server and connection.cluster_id
        }


def address_of(connection: Connection, hello: Hello) -> Address:
    """The address in a hello. A wildcard host is replaced by the host that the node connects from (spec
    PEER-4)."""
    address = parse_address(hello.address)  # `check_hello` has checked it
    return Address(connection.peer_host, address.port) if address.is_wildcard else address


def remove_connection(
    table: dict[tuple[NodeId, str], Connection], key: tuple[NodeId, str], connection: Connection
) -> bool:
    """Removes the connection from the table, unless a newer one has replaced it. Returns whether it did."""
    if table.get(key) is not connection:
        return False
    del table[key]
    return True
