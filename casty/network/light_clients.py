"""The server side of `casty.connect` connections, whose hello has the `light` flag (spec CLIENT-3).

Clients are not part of the mesh. A node never dials or advertises them, and accepts only requests from them.
"""

from collections.abc import Callable
from typing import Final

from casty.base import _protocol as p
from casty.base.containers import OrderedSet
from casty.network.connection import Connection
from casty.node.node import Node
from casty.wire.messages import Hello, Peers, Ping

FRAME_TYPES: Final = frozenset({p.REQUESTS, p.ASK_REQ, p.PING, p.ERROR})

PING_SECONDS = 10.0
DEAD_SECONDS = 20.0
"""A client is pinged after PING_SECONDS of silence, and has DEAD_SECONDS to answer."""


class LightClients:
    """Pings connected clients, and keeps them informed of the cluster's members and leader.

    The `view` function supplies that information.
    """

    def __init__(self, node: Node, view: Callable[[], Peers]) -> None:
        self.connections: OrderedSet[Connection] = OrderedSet()
        self._node = node
        self._view = view
        self._announced: Peers | None = None
        node.on_tick(self._tick)

    def accept(self, connection: Connection, hello: Hello, answer: bytes) -> None:
        """Complete a client's handshake by sending `answer`, this node's encoded hello."""
        self.announce()
        connection.open(hello, self._node.options.max_frame_size)
        connection.send(answer)
        self._announced = self._view()
        connection.send(self._node.wire.encode(self._announced))
        self.connections.add(connection)

    def announce(self) -> None:
        """Notify all clients if the members, the leader or this node's offer to serve reads have changed."""
        if not self.connections:
            return
        view = self._view()
        if view != self._announced:
            self._announced = view
            frame = self._node.wire.encode(view)
            for connection in self.connections:
                connection.send(frame)

    def _tick(self) -> None:
        self.announce()
        now = self._node.loop.time()
        for connection in self.connections:
            if connection.out.is_paused:
                connection.out.check_progress()
            if connection.is_behind:
                connection.forget_ping()
                # The client's own ping waits behind its requests, so it needs another sign of life.
                connection.send(self._node.wire.encode(Ping(id=0, pong=False)), flush=True)
            elif connection.pinged_at is None:
                if now - connection.heard_at >= PING_SECONDS:
                    connection.await_answer(now)
                    connection.send(self._node.wire.encode(Ping(id=0, pong=False)))
                elif connection.peer_needs_sign_of_life:
                    connection.send(self._node.wire.encode(Ping(id=0, pong=False)))
            elif now - connection.pinged_at >= DEAD_SECONDS:
                connection.abort()
