"""Timeouts that share a single timer, because a timer per call would cost more than the call itself."""

import asyncio
from typing import Any

from casty.base.futures import fail
from casty.base.pending_requests import PendingRequests
from casty.base.timer import Timer


class DeadlineExceededError(Exception):
    """A deadline passed. Distinct from TimeoutError, which the awaited call may raise itself."""


class Deadlines:
    """Enforces the deadlines of many futures with one event loop timer."""

    def __init__(self) -> None:
        self._open: PendingRequests[asyncio.Future[Any]] = PendingRequests()
        self._timer = Timer(self._expire)

    async def wait[T](self, future: asyncio.Future[T], deadline: float | None) -> T:
        """Await the future, raising DeadlineExceededError at `deadline` (event loop time)."""
        number = self._open.open(None, future, deadline)
        if deadline is not None and deadline < self._timer.when:
            self._timer.set(future.get_loop(), deadline)
        try:
            return await future
        finally:
            self._open.close(None, number)

    def cancel(self) -> None:
        """Cancel the shared timer."""
        self._timer.cancel()

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        for future in self._open.overdue(loop.time()):
            fail(future, DeadlineExceededError())
        self._timer.set(loop, self._open.next_deadline())
