"""A test actor that records the messages it receives and the termination of actors it watches."""

import asyncio
from typing import Any

from casty.actor import Actor, ActorRef, Context, Terminated
from casty.base.arguments import checked_timeout
from casty.base.text import text_of


class Probe[M](Actor[M]):
    """An actor that records its messages so that a test can assert on them in order.

    Example:
        >>> from casty import ActorSystem
        >>> from casty.testing import Probe, run
        >>> async def main():
        ...     async with ActorSystem() as system:
        ...         probe = Probe[str]()
        ...         listener = await system.spawn(lambda: probe)
        ...         await listener.send("hello")
        ...         await probe.expect("hello")
        ...         await probe.expect_nothing()
        >>> run(main)
    """

    def __init__(self) -> None:
        self._received: asyncio.Queue[tuple[M, Context[M]]] = asyncio.Queue()
        self._terminated: asyncio.Queue[Terminated] = asyncio.Queue()

    async def receive(self, msg: M, ctx: Context[M]) -> None:
        self._received.put_nowait((msg, ctx))

    async def on_terminated(self, event: Terminated) -> None:
        self._terminated.put_nowait(event)

    async def expect(self, expected: M, timeout: float | None = 1.0) -> Context[M]:
        """Wait for the next message and assert that it equals `expected`.

        Args:
            expected: The message that should arrive next.
            timeout: Seconds to wait, or `None` to wait indefinitely.

        Returns:
            The message's context, which you can use to reply.

        Raises:
            AssertionError: A different message arrived, or none arrived in time.
            TypeError: `timeout` is not a number or `None`.
            ValueError: `timeout` is out of range.
        """
        msg, ctx = await self.next(timeout)
        if msg != expected:
            raise AssertionError(f"expected {text_of(expected, repr)}, but received {text_of(msg, repr)}")
        return ctx

    async def next(self, timeout: float | None = 1.0) -> tuple[M, Context[M]]:
        """Wait for the next message.

        Args:
            timeout: Seconds to wait, or `None` to wait indefinitely.

        Returns:
            A tuple of the message and its context.

        Raises:
            AssertionError: No message arrived in time.
            TypeError: `timeout` is not a number or `None`.
            ValueError: `timeout` is out of range.
        """
        return await _first(self._received, "expected a message, but none arrived", timeout)

    async def expect_nothing(self, seconds: float = 1.0) -> None:
        """Assert that no message arrives for a while.

        Args:
            seconds: Seconds to wait.

        Raises:
            AssertionError: A message arrived, or an earlier one is still unread.
        """
        try:
            msg, _ = await self.next(seconds)
        except AssertionError:
            return
        raise AssertionError(f"expected no message, but received {text_of(msg, repr)}")

    def watch(self, ref: ActorRef[Any]) -> None:
        """Watch an actor so that `expect_terminated` can wait for it. Spawn the probe first.

        Args:
            ref: The actor to watch, which may be on any node.
        """
        self.context.watch(ref)

    async def expect_terminated(self, ref: ActorRef[Any], timeout: float | None = 1.0) -> Terminated:
        """Wait for a watched actor to terminate.

        Args:
            ref: The actor that should terminate next.
            timeout: Seconds to wait, or `None` to wait indefinitely.

        Returns:
            The termination event, which includes the reason.

        Raises:
            AssertionError: A different actor terminated first, or none terminated in time.
        """
        event = await _first(self._terminated, f"expected {ref!r} to stop, but it did not stop", timeout)
        if event.ref != ref:
            raise AssertionError(f"expected {ref!r} to stop, but {event.ref!r} stopped first: {event.reason}")
        return event

    @property
    def unread(self) -> int:
        """The number of received messages that `next` and `expect` have not consumed yet."""
        return self._received.qsize()


async def _first[T](queue: asyncio.Queue[T], missing: str, timeout: float | None) -> T:
    checked_timeout(timeout)
    try:
        async with asyncio.timeout(timeout):
            return await queue.get()
    except TimeoutError:
        raise AssertionError(f"{missing} in {timeout} s") from None
