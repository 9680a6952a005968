"""`Probe`: an actor for tests that records its messages, and the end of other actors."""

from __future__ import annotations

import asyncio
from typing import Any

from casty.actor import Actor, ActorRef, Context, Terminated
from casty.base.arguments import checked_timeout
from casty.base.text import text_of


class Probe[M](Actor[M]):
    """Records its messages, so that a test can check them in order.

    ```python
    probe = Probe[Greeted]()
    greeter = await system.spawn(Greeter, listener=await system.spawn(lambda: probe))
    await greeter.send(Greet("World"))
    await probe.expect(Greeted("World"))
    ```
    """

    def __init__(self) -> None:
        self._received: asyncio.Queue[tuple[M, Context[M]]] = asyncio.Queue()
        self._terminated: asyncio.Queue[Terminated] = asyncio.Queue()

    async def receive(self, msg: M, ctx: Context[M]) -> None:
        self._received.put_nowait((msg, ctx))

    async def on_terminated(self, event: Terminated) -> None:
        self._terminated.put_nowait(event)

    async def expect(self, expected: M, timeout: float | None = 1.0) -> Context[M]:
        """Waits for the next message and returns its context, for a reply.

        Raises AssertionError if the message is not equal to `expected`, or if none comes within `timeout`
        seconds, and TypeError or ValueError for a wrong timeout.
        """
        msg, ctx = await self.next(timeout)
        if msg != expected:
            raise AssertionError(f"expected {text_of(expected, repr)}, but {text_of(msg, repr)} came")
        return ctx

    async def next(self, timeout: float | None = 1.0) -> tuple[M, Context[M]]:
        """The next message and its context. Waits at most `timeout` seconds; None means no limit.

        Raises AssertionError if no message comes, and TypeError or ValueError for a wrong timeout.
        """
        return await _first(self._received, "expected a message, but none came", timeout)

    async def expect_nothing(self, seconds: float = 1.0) -> None:
        """Waits for so long. Raises AssertionError if a message comes or is unread."""
        try:
            msg, _ = await self.next(seconds)
        except AssertionError:
            return
        raise AssertionError(f"expected no message, but {text_of(msg, repr)} came")

    def watch(self, ref: ActorRef[Any]) -> None:
        """Watches an actor on any node, for `expect_terminated`. The probe must have been spawned."""
        self.context.watch(ref)

    async def expect_terminated(self, ref: ActorRef[Any], timeout: float | None = 1.0) -> Terminated:
        """Waits until a watched actor has ended, and returns how.

        Raises AssertionError if it is another actor than `ref`, or if none ends within `timeout` seconds.
        """
        event = await _first(self._terminated, f"expected the end of {ref!r}, but it has not ended", timeout)
        if event.ref != ref:
            raise AssertionError(f"expected the end of {ref!r}, but {event.ref!r} has ended: {event.reason}")
        return event

    @property
    def unread(self) -> int:
        """How many recorded messages `next` and `expect` have not returned yet."""
        return self._received.qsize()


async def _first[T](queue: asyncio.Queue[T], missing: str, timeout: float | None) -> T:
    checked_timeout(timeout)
    try:
        async with asyncio.timeout(timeout):
            return await queue.get()
    except TimeoutError:
        raise AssertionError(f"{missing} in {timeout} s") from None
