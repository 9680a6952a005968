"""Pings idle peers, and closes the connections of those that stay silent (spec PEER-9)."""

from collections.abc import Callable
from math import inf

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.network.connection import Connection
from casty.network.light_clients import LightClients
from casty.network.pings import Pings
from casty.network.routes import Routes
from casty.node.endpoint import TICK_SECONDS
from casty.node.node import Node
from casty.raft.types import NodeId
from casty.wire.messages import Ping

logger = logger_of(__name__)

PING_SECONDS = 1.0
DEAD_SECONDS = 5.0
"""An idle connection is pinged every second, and closed after five seconds of silence (spec PEER-9)."""

FLAPS_MAX = 10
"""Number of log lines about a flapping peer before rate limiting begins."""


class Liveness:
    """Checks that a node's peers are alive, and shows them that this node is."""

    def __init__(self, node: Node, routes: Routes, clients: LightClients, pings: Pings) -> None:
        self._node = node
        self._routes = routes
        self._clients = clients
        self._pings = pings
        self._log = LimitedLogger(logger, node.log_limiter)
        self._next_tick = inf
        self._reported_at = -inf
        """When `frames_were_slow` last sent the peers a sign of life."""

    def tick(self, record_contact: Callable[[NodeId, float], None]) -> None:
        """Ping idle peers and disconnect unresponsive ones. Call `record_contact` for each connected peer.

        Pings are flushed at once, because slow handlers may run before the next regular flush.
        """
        now = self._node.loop.time()
        blocked = now - self._next_tick
        self._next_tick = now + TICK_SECONDS
        ping = self._node.wire.encode(Ping(id=0, pong=False))  # `Pings` uses the other numbers
        for connection in self._routes.all():
            if not connection.is_open:
                continue
            connection.out.check_progress()
            self._pings.request_confirmation(connection)
            record_contact(connection.node_id, now)
            if connection.is_behind:
                connection.forget_ping()
                self._pings.report_progress(connection)  # this also shows the peer that this node is alive
                continue
            silent = now - connection.heard_at
            if connection.out.is_paused and self._is_checked_elsewhere(connection):
                connection.forget_ping()
            elif blocked > TICK_SECONDS:
                connection.extend_wait(blocked)  # the answer may wait unread
            if connection.pinged_at is not None and now - connection.pinged_at >= DEAD_SECONDS - PING_SECONDS:
                text = f"node {connection.node_id} has been silent for {silent:.1f} s"
                about = ("silent", connection.node_id)
                self._log.warning(text, key=about, burst=FLAPS_MAX, peer=connection.peer)
                connection.abort()
            elif silent >= PING_SECONDS:
                # The time counts from the ping, because this node itself may have been blocked until now.
                connection.await_answer(now)
                connection.send(ping, flush=True)
            elif connection.peer_needs_sign_of_life:
                connection.send(ping, flush=True)

    def _is_checked_elsewhere(self, connection: Connection) -> bool:
        """Return whether `connection` is an incoming one, and this node can ping its peer on an outgoing one.

        Backpressure stops this node from reading an incoming connection, where a peer that reads its replies
        slowly then looks dead. If the peer really is dead, the outgoing connection closes first (spec PEER-9).
        """
        outgoing = self._routes.dialed.get((connection.node_id, "actor"))
        return connection.dial is None and outgoing is not None and outgoing.boot_id == connection.boot_id

    def frames_were_slow(self) -> None:
        """Send every peer a sign of life if slow handlers are holding up the tick (spec PEER-9).

        Each connection may run slow handlers in the same iteration, which together can outlast DEAD_SECONDS.
        """
        now = self._node.loop.time()
        if now > self._next_tick and now - self._reported_at >= PING_SECONDS:
            self._reported_at = now
            for connection in [*self._routes.all(), *self._clients.connections]:
                if connection.is_open:
                    self._pings.report_progress(connection)
