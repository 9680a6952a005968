"""`MeshObserver` is the interface for following the connection events of a node or a client."""

from casty.network.address_book import Dial
from casty.network.connection import Connection
from casty.raft.types import NodeId
from casty.wire.messages import Peers


class MeshObserver:
    """Receives connection events from `Mesh`. All methods do nothing by default."""

    def peer_up(self, connection: Connection) -> None:
        """Called when a peer's hello has been accepted."""

    def route_opened(self, connection: Connection, lane: str) -> None:
        """Called when `connection` becomes the route for sending to its peer on `lane`."""

    def route_lost(self, node_id: NodeId) -> None:
        """Called when a connection that may have been the route to a peer is closed or replaced."""

    def connection_ended(self, connection: Connection) -> None:
        """Called when a connection closes, whether or not its handshake completed."""

    def dial_failed(self) -> None:
        """Called when an attempt to dial a node fails."""

    def dial_refused(self, dial: Dial) -> None:
        """Called when a dialed host refuses the connection, or closes it without a hello or an ERROR."""

    def refused(self) -> None:
        """Called when either side rejects a handshake. `Mesh.refusals` has the reason."""

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """Called when a peer sends a PEER_LIST frame, which may include the peer's storage revision."""
