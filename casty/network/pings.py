"""A ping as a flush barrier: its pong proves that all earlier frames have arrived."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from casty.base.futures import resolve
from casty.base.pending_requests import PendingRequests
from casty.network.connection import Connection
from casty.network.node import Node
from casty.wire.messages import Ping


class Pings:
    """The pings whose pongs are awaited.

    Frames keep their order. So when the pong arrives, the peer has read all that was sent before the ping, and
    all that it had sent until then has arrived here.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._open: PendingRequests[Callable[[], None]] = PendingRequests()

    def __len__(self) -> int:
        return len(self._open)

    def send(self, connection: Connection, then: Callable[[], None]) -> int:
        """Pings the peer, and calls `then` when the pong arrives or the connection ends. Returns the number."""
        number = self._open.open(connection, then)
        connection.send(self._node.wire.encode(Ping(number, pong=False)))
        return number

    async def reach(self, connections: Iterable[Connection]) -> None:
        """Waits until these peers have read what this node has sent."""
        pongs: list[asyncio.Future[None]] = []
        for connection in connections:
            if connection.is_open:
                pongs.append(pong := self._node.loop.create_future())
                self.send(connection, partial(resolve, pong, None))
        await asyncio.gather(*pongs)

    def drop(self, connection: Connection, number: int) -> None:
        """Forgets a ping, because its pong is no longer awaited."""
        self._open.close(connection, number)

    def on_pong(self, connection: Connection, number: int) -> None:
        then = self._open.close(connection, number)
        if then is not None:
            then()

    def connection_ended(self, connection: Connection) -> None:
        for then in self._open.lost(connection):
            then()
