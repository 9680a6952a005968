"""Keeps a reply from overtaking the messages that its actor sent to the caller's node before (spec MSG-17).

A node sends messages on the connection that it has dialed, but replies on the one that carried the ask. So a
reply waits until the peer has confirmed the last message of that actor and its descendants. It does not wait
for the messages of other actors, or one stream to a busy node would make unrelated asks time out.
"""

import heapq
import itertools
from dataclasses import dataclass, field

from casty.network.connection import Connection
from casty.network.deliveries import Position
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.send_queue import BACKLOG_MAX
from casty.node.node import Node
from casty.remote.reaching import ActorRoutes
from casty.runtime.senders import current_actor


@dataclass(slots=True)
class _Delayed:
    """The replies that wait for confirmations on one connection."""

    replies: list[tuple[Position, int, Connection, bytes]] = field(
        default_factory=list[tuple[Position, int, Connection, bytes]]
    )
    """A heap of the awaited message, a sequence number, the asker's connection and the reply's frame."""
    requested: int = 0
    """The number of messages that the latest ping for these replies will confirm."""


class ReplyOrder(MeshObserver):
    """Sends the answers to incoming asks, each once the messages that it must follow have arrived."""

    def __init__(self, node: Node, mesh: Mesh, routes: ActorRoutes) -> None:
        self.node = node
        self._mesh = mesh
        self._chosen = routes.chosen
        self._delayed: dict[Connection, _Delayed] = {}
        self._numbers = itertools.count()
        mesh.subscribe(self)
        mesh.pings.on_confirmed = self._send_due
        node.on_tick(self._forget_confirmed)

    def send(self, connection: Connection, frame: bytes, asked: str) -> None:
        """Send an answer after the messages of the actor at `asked`, and those of the actor that answers."""
        route = self._chosen.get(connection.node_id)
        if route is not None and route.deliveries.last_sends and route is not connection:
            last_sends = route.deliveries.last_sends
            last = max(last_sends.get(actor, (0, 0)) for actor in (asked, *current_actor.get()[:1]))
            if not route.deliveries.has_confirmed(last) and route.boot_id == connection.boot_id:
                self._delay(route, last, connection, frame)
                return
        connection.out.send(frame, flush=connection.is_single)

    def _delay(self, route: Connection, last: Position, connection: Connection, frame: bytes) -> None:
        delayed = self._delayed.setdefault(route, _Delayed())
        heapq.heappush(delayed.replies, (last, next(self._numbers), connection, frame))
        if delayed.requested < last[0]:
            delayed.requested = route.deliveries.sent
            self._mesh.pings.request_confirmation(route)
        # The send queue's limit cannot see these replies, so a peer that never confirms could exhaust memory.
        connection.quota.add_delayed(len(frame))
        if connection.quota.delayed_bytes >= BACKLOG_MAX and not connection.is_closed:
            self._mesh.peer_stalled(connection)
            connection.abort()

    def _send_due(self, route: Connection) -> None:
        """Send the replies whose messages are confirmed, or all that wait for a connection which has closed."""
        delayed = self._delayed.get(route)
        if delayed is None:
            return
        while delayed.replies and (route.lost or route.deliveries.has_confirmed(delayed.replies[0][0])):
            _, _, connection, frame = heapq.heappop(delayed.replies)
            connection.quota.add_delayed(-len(frame))
            connection.send(frame)
        if not delayed.replies:
            del self._delayed[route]

    def connection_ended(self, connection: Connection) -> None:
        self._send_due(connection)

    def _forget_confirmed(self) -> None:
        for route in self._chosen.values():
            if route.deliveries.last_sends:
                route.deliveries.forget_confirmed()
