"""`Sends`: the messages that were sent to replicated actors, and whose outcome is not known yet."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from casty.base.containers import OrderedSet
from casty.dead_letters import DeadLetter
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
        self._open: OrderedSet[asyncio.Event] = OrderedSet()
        """Each is set when its message has an outcome."""
        self._endpoint = endpoint
        self._room = asyncio.Semaphore(SENDS_MAX)

    async def begin(self, address: str, message: object) -> End | None:
        """Waits until there is room, in the order of the calls. Returns None if the message is a dead
        letter."""
        if not self._endpoint.is_started or self._endpoint.is_ending:
            why = "its sender has ended" if self._endpoint.is_ending else "this node has not started"
            self._endpoint.dead_letters.add(DeadLetter(message, address, None, why))
            return None
        await self._room.acquire()
        is_over = asyncio.Event()
        self._open.add(is_over)
        return partial(self._end, is_over, address, message)

    def _end(
        self, is_over: asyncio.Event, address: str, message: object, why: str | None, is_unsure: bool
    ) -> None:
        self._open.discard(is_over)
        self._room.release()
        is_over.set()
        if why is not None:
            self._endpoint.dead_letters.add(DeadLetter(message, address, None, why, is_unsure))

    async def drain(self) -> None:
        """Waits until all messages are handled, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                for is_over in list(self._open):
                    await is_over.wait()
