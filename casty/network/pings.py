"""Uses pings to confirm delivery: a reply proves that all frames sent before the ping have arrived."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from casty.base.futures import resolve
from casty.base.pending_requests import PendingRequests
from casty.network.connection import Connection
from casty.node.node import Node
from casty.wire.messages import Ping


class Pings:
    """Tracks pings that are waiting for a pong.

    Frames are delivered in order. A pong therefore proves that the peer has read everything sent before the
    ping, and that everything the peer sent before the pong has arrived.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._open: PendingRequests[Callable[[], None]] = PendingRequests()

    def __len__(self) -> int:
        return len(self._open)

    def send(self, connection: Connection, then: Callable[[], None]) -> int:
        """Send a ping and return its id.

        The callback `then` runs when the pong arrives or the connection closes.
        """
        number = self._open.open(connection, then)
        connection.send(self._node.wire.encode(Ping(number, pong=False)))
        return number

    async def reach(self, connections: Iterable[Connection]) -> None:
        """Wait until each peer has read everything sent to it so far, or has disconnected."""
        pongs: list[asyncio.Future[None]] = []
        for connection in connections:
            if connection.is_open:
                pong = self._node.loop.create_future()
                pongs.append(pong)
                self.send(connection, partial(resolve, pong, None))
        await asyncio.gather(*pongs)

    def drop(self, connection: Connection, number: int) -> None:
        """Stop waiting for a pong, without running its callback."""
        self._open.close(connection, number)

    def on_pong(self, connection: Connection, number: int) -> None:
        then = self._open.close(connection, number)
        if then is not None:
            then()

    def connection_ended(self, connection: Connection) -> None:
        for then in self._open.lost(connection):
            then()
