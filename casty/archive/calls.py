"""Runs blocking calls to the archive's storage in threads, and times out those that hang."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from casty.base.threads import run_in_thread

STALL_SECONDS: Final = 120.0
"""How long a call may go without finishing, or an upload without taking a chunk."""

CALLS_MAX: Final = 8
"""The maximum number of calls in flight. A thread cannot be killed, so those that hang must not pile up."""


class BucketCalls:
    """Runs a member's blocking calls to the archive in threads, with limits on their number and duration."""

    def __init__(self) -> None:
        self._in_flight: set[asyncio.Future[Any]] = set()

    async def run[T](self, call: Callable[[], T], progress: Callable[[], int] = lambda: 0) -> T:
        """Run the blocking function `call` in a thread, and return its result.

        `progress` returns a counter that a long call increases as it works. Raises TimeoutError if the call
        neither finishes nor makes progress for `STALL_SECONDS`, or if too many calls are in flight.
        """
        if len(self._in_flight) >= CALLS_MAX:
            raise TimeoutError(f"{CALLS_MAX} earlier requests are still unanswered")
        outcome = run_in_thread(call)
        self._in_flight.add(outcome)
        outcome.add_done_callback(self._on_done)
        while True:
            before = progress()
            await asyncio.wait([outcome], timeout=STALL_SECONDS)
            if outcome.done():
                return outcome.result()
            if progress() == before:
                raise TimeoutError(f"a request was not answered in {STALL_SECONDS:g} seconds")

    async def upload(self, send: Callable[[Iterator[bytes]], None], chunks: Iterable[bytes]) -> None:
        """Upload `chunks` by calling the blocking function `send` in a thread, with an iterator over them.

        Raises TimeoutError if the upload stalls, or too many calls are in flight. After a timeout or a
        cancellation, the iterator raises InterruptedError, which aborts the upload.
        """
        sent = 0
        is_wanted = True

        def while_wanted() -> Iterator[bytes]:
            nonlocal sent
            for chunk in chunks:
                yield chunk
                sent += 1
                if not is_wanted:
                    raise InterruptedError("the upload was cancelled")

        try:
            await self.run(lambda: send(while_wanted()), lambda: sent)
        finally:
            is_wanted = False

    def _on_done(self, outcome: asyncio.Future[Any]) -> None:
        self._in_flight.discard(outcome)
        outcome.exception()  # keeps asyncio from logging the failure of a call that nobody waits for
