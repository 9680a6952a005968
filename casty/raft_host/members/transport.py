"""`RaftTransport` sends the Raft core's messages and tells the core which members are reachable."""

from collections.abc import Iterable
from typing import cast

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import MessageTooLargeError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.raft.events import Connected, Disconnected, Outgoing, Route
from casty.raft.messages import Refusal
from casty.raft.types import NodeId
from casty.raft_host.loop import RaftLoop
from casty.wire.messages import ErrorFrame

logger = logger_of(__name__)


class RaftTransport(MeshObserver):
    """Delivers the Raft core's messages to other servers over this node's peer connections."""

    def __init__(self, node: Node, mesh: Mesh, loop: RaftLoop) -> None:
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._log = LimitedLogger(logger, node.log_limiter)
        self._request_routes: dict[NodeId, Connection] = {}
        """The connection for requests to each node, as last reported to the core."""
        mesh.subscribe(self)

    def send(self, messages: Iterable[Outgoing]) -> None:
        """Send Raft messages. A reply uses the connection that its request arrived on (spec PEER-6)."""
        routes = self._mesh.routes
        wire = self._node.wire
        frames: dict[Connection, list[bytes]] = {}
        for to, message, via in messages:
            if via is None:
                connection = routes.to(to.node_id, "raft", MEMBER)
            elif via is Route.OUT_OF_BAND:
                connection = self._out_of_band_route(to.node_id)
            else:
                connection = cast("Connection", via)
            if (
                connection is None
                or not connection.is_open
                or connection.server != to
                or (connection.out.is_paused and connection.out.is_congested)
            ):
                continue  # Raft tolerates lost messages, and sends them again
            try:
                if isinstance(message, Refusal):
                    if message.code == "NOT_A_MEMBER" and not connection.is_new(message.code):
                        continue  # once on each connection (spec ERROR-4)
                    frame = wire.encode(ErrorFrame(message.code, message.rule, message.text))
                else:
                    frame = wire.encode_raft(self._node.identity.node_id, message)
            except MessageTooLargeError as error:  # the limit was higher when the command was appended
                text = f"node {connection.node_id} cannot be brought up to date: {error}"
                self._log.error(text, key=("unsendable", connection.node_id), peer=connection.peer)
                continue
            frames.setdefault(connection, []).append(frame)
        for connection, joined in frames.items():
            connection.send(b"".join(joined), flush=True)

    def _out_of_band_route(self, node_id: NodeId) -> Connection | None:
        """Return the connection for a heartbeat that overtakes the requests to a node (spec LEADER-14).

        That is the node's actor connection. Return None if the core's view of the node is out of date: the
        connection for requests is closing, which is not reported while it has unsent data, or leads to another
        process.
        """
        main = self._request_routes.get(node_id)
        if main is None or main.out.transport is None or main.out.transport.is_closing():
            return None
        other = self._mesh.routes.to(node_id, "actor", MEMBER)
        if other is None or other.boot_id != main.boot_id:
            return None
        return other

    def peer_up(self, connection: Connection) -> None:
        self._update_route(connection.node_id)

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "raft":
            self._update_route(connection.node_id)

    def route_lost(self, node_id: NodeId) -> None:
        self._update_route(node_id)

    def _update_route(self, node_id: NodeId) -> None:
        """Notify the core if the connection used for requests to a node has changed (spec LEADER-7)."""
        connection = self._mesh.routes.to(node_id, "raft", MEMBER)
        before = self._request_routes.get(node_id)
        if connection is before:
            return
        if (
            connection is not None
            and connection.server is not None
            and connection.hello is not None
            and connection.hello.member
        ):
            self._request_routes[node_id] = connection
            self._loop.post(Connected(connection.server, connection.hello.boot_id))
        elif before is not None and before.server is not None:
            del self._request_routes[node_id]
            self._loop.post(Disconnected(before.server))
