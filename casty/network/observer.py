"""`MeshObserver` is the interface for following the connection events of a node or a client."""

from __future__ import annotations

from casty.network.address_book import Dial
from casty.network.connection import Connection
from casty.raft.types import NodeId
from casty.wire.messages import Peers


class MeshObserver:
    """Gets the events of `Mesh`. Every method does nothing unless it is overridden."""

    def peer_up(self, connection: Connection) -> None:
        """This connection is open: the peer's hello was accepted."""

    def route_opened(self, connection: Connection, lane: str) -> None:
        """This node's own frames to that peer now go on this connection, in that lane."""

    def route_lost(self, node_id: NodeId) -> None:
        """This node's own frames to that peer no longer go on the connection they went on."""

    def connection_ended(self, connection: Connection) -> None:
        """The connection has ended. Its hello may or may not have been accepted."""

    def dial_failed(self) -> None:
        """An attempt to dial a node has failed."""

    def dial_refused(self, dial: Dial) -> None:
        """The dialed host refused the connection, or closed it without a hello or an ERROR."""

    def refused(self) -> None:
        """A peer refused this node, or this node a peer; `refusals` has the reason."""

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """A peer has sent its list of peers, and perhaps the revision of its data directory."""
