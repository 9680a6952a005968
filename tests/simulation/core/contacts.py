"""One process's view of its peers: addresses, connections and request routing."""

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
    """Return a simulated host's network address, which is derived from its name."""
    return Address(host.name, 1)


@dataclass(slots=True, eq=False)
class Peer:
    """The remote process that most recently completed a handshake under a given node id."""

    process: Process
    cluster_id: ClusterId | None = None
    """The cluster id that the peer has announced, if any."""
    connections: list[Connection] = field(default_factory=list["Connection"])
    """The connections to the peer that are open at our end, oldest first."""
    reverse: Connection | None = None
    """An inbound connection that carries our requests because we cannot dial the peer (PEER-13)."""
    route: Connection | None = None
    """The connection that was last reported to our Raft core as the route to the peer."""

    def best_route(self) -> Connection | None:
        """Return the connection that requests to this peer should use, like
        `casty.network.routes.Routes.to`.
        """
        if self.reverse is not None:
            return self.reverse
        return next((c for c in reversed(self.connections) if c.acceptor is self.process), None)

    def accepted(self) -> Connection | None:
        """Return the newest connection that the peer dialed, if any."""
        return next((c for c in reversed(self.connections) if c.dialler is self.process), None)


class Contacts:
    """One process's peers, and the library's real address book, which decides when to dial them."""

    def __init__(self, process: Process, seeds: list[Host]) -> None:
        me = process.server.node_id
        rng = Random(f"attempts {process.world.plan.seed} {process.host.name} {process.boot}")
        addresses = [address_of(host) for host in seeds]
        self.book = AddressBook(me, address_of(process.host), addresses, member=False, random=rng)
        """The address book. It runs as a non-member, so it dials one connection per node rather
        than per lane.
        """
        self.peers: dict[NodeId, Peer] = {}
        self.dials_at: int | None = None
        """The time at which the process next checks its address book for due dials."""

    def greet(self, other: Process, connection: Connection, now: float) -> None:
        """Record an accepted handshake from `other` on `connection`."""
        peer = self.peers.get(other.server.node_id)
        if peer is None or peer.process is not other:
            peer = self.peers[other.server.node_id] = Peer(other)
        peer.connections.append(connection)
        peer.cluster_id = other.cluster_id
        self.book.record_hello(other.server.node_id, address_of(other.host), member=True, now=now)
        self.book.arrived(other.server)

    def clusters(self) -> dict[ServerId, ClusterId]:
        """Return the cluster id that each connected server has announced (FORM-7)."""
        peers = self.peers.values()
        return {peer.process.server: peer.cluster_id for peer in peers if peer.connections and peer.cluster_id}

    def peer_at(self, server: ServerId) -> Peer | None:
        """Return the peer for `server`, or None unless both its node id and its storage id match."""
        peer = self.peers.get(server.node_id)
        return peer if peer is not None and peer.process.server == server else None
