"""One process's view of its peers: addresses, connections and request routing."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

from casty.network.address_book import AddressBook
from casty.node.address import Address
from casty.raft.types import ClusterId, NodeId, ServerId

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.network import Connection
    from tests.simulation.core.process import Process


def address_of(host: Host) -> Address:
    """Each simulated host has one address: its name."""
    return Address(host.name, 1)


@dataclass(slots=True, eq=False)
class Peer:
    """The process that said hello last under one node id."""

    process: Process
    cluster_id: ClusterId | None = None
    """The cluster to which it has announced to belong."""
    connections: list[Connection] = field(default_factory=list["Connection"])
    """Those that are open at our end, oldest first."""
    reverse: Connection | None = None
    """A connection that the peer dialled and that carries our requests, because we cannot dial it (PEER-13)."""
    route: Connection | None = None
    """The connection that our core was told of last."""

    def best_route(self) -> Connection | None:
        """Where requests go now: see `casty.network.routes.Routes.to`."""
        if self.reverse is not None:
            return self.reverse
        return next((c for c in reversed(self.connections) if c.acceptor is self.process), None)

    def accepted(self) -> Connection | None:
        """The newest connection that the peer dialled."""
        return next((c for c in reversed(self.connections) if c.dialler is self.process), None)


class Contacts:
    """Decides with the real address book when a process dials which host."""

    def __init__(self, process: Process, seeds: list[Host]) -> None:
        me = process.server.node_id
        rng = Random(f"attempts {process.world.plan.seed} {process.host.name} {process.boot}")
        addresses = [address_of(host) for host in seeds]
        self.book = AddressBook(me, address_of(process.host), addresses, member=False, random=rng)
        """It is told of no members, so it dials one connection for each node, not one for each lane."""
        self.peers: dict[NodeId, Peer] = {}
        self.dials_at: int | None = None
        """When the process looks into its book next."""

    def greet(self, other: Process, connection: Connection, now: float) -> None:
        """The hello of that process was accepted."""
        peer = self.peers.get(other.server.node_id)
        if peer is None or peer.process is not other:
            peer = self.peers[other.server.node_id] = Peer(other)
        peer.connections.append(connection)
        peer.cluster_id = other.cluster_id
        self.book.record_hello(other.server.node_id, address_of(other.host), member=True, now=now)
        self.book.arrived(other.server)

    def clusters(self) -> dict[ServerId, ClusterId]:
        """What the connected servers have announced (spec FORM-7)."""
        peers = self.peers.values()
        return {peer.process.server: peer.cluster_id for peer in peers if peer.connections and peer.cluster_id}

    def peer_at(self, server: ServerId) -> Peer | None:
        """The peer, if it is that very server and not another store with its node id."""
        peer = self.peers.get(server.node_id)
        return peer if peer is not None and peer.process.server == server else None
