"""`Sends`: the messages that were sent to another process, and whose outcome is not known yet."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from casty.dead_letters import DeadLetter
from casty.errors import NotExecutedError
from casty.network.endpoint import Endpoint

SEND_SECONDS = 30.0
"""How long a message that was sent may take until it is a dead letter."""

SENDS_MAX = 1024
"""So many messages may be on their way. Further senders wait."""

DRAIN_SECONDS = 1.0
"""How long a node or a client that ends waits until the messages that were sent are handled."""

type End = Callable[[str | None, bool], None]
"""Takes the outcome: why the message is a dead letter or None, and whether it may be handled all the same."""


class Sends:
    """Limits the messages on their way, and reports those that fail as dead letters."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.open: dict[asyncio.Event, str] = {}
        """In order: an event that is set at the end, and the address."""
        self._endpoint = endpoint
        self._room = asyncio.Semaphore(SENDS_MAX)

    async def begin(self, address: str, node_id: str | None, message: object) -> End | None:
        """Waits until there is room, in the order of the calls. Returns None if the message is a dead
        letter."""
        if not self._endpoint.is_started or self._endpoint.is_ending:
            why = "its sender has ended" if self._endpoint.is_ending else "this node has not started"
            self._endpoint.dead_letters.add(DeadLetter(message, address, node_id, why))
            return None
        await self._room.acquire()
        is_over = asyncio.Event()
        self.open[is_over] = address
        return partial(self._end, is_over, node_id, message)

    def _end(
        self, is_over: asyncio.Event, node_id: str | None, message: object, why: str | None, is_unsure: bool
    ) -> None:
        address = self.open.pop(is_over)
        self._room.release()
        is_over.set()
        if why is not None:
            self._endpoint.dead_letters.add(DeadLetter(message, address, node_id, why, is_unsure))

    async def follow(self, address: str, seconds: float) -> float:
        """Waits until the messages to that actor are handled. Returns how many of the seconds are left."""
        loop = self._endpoint.loop
        end = loop.time() + seconds
        try:
            async with asyncio.timeout_at(end):
                for is_over in [is_over for is_over, target in self.open.items() if target == address]:
                    await is_over.wait()
        except TimeoutError:
            raise NotExecutedError(f"a message sent before it is not handled after {seconds:g} s") from None
        return max(0.0, end - loop.time())

    async def drain(self) -> None:
        """Waits until all messages are handled, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                for is_over in list(self.open):
                    await is_over.wait()
