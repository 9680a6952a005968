"""`Deadlines`: one timer for the time limits of many calls. A timer for each would cost more than the call."""

from __future__ import annotations

import asyncio
from typing import Any

from casty.base.futures import fail
from casty.base.open_requests import OpenRequests
from casty.base.timer import Timer


class OverdueError(Exception):
    """A deadline has passed. Unlike TimeoutError, it is never the outcome of the call itself."""


class Deadlines:
    """The futures that calls wait for."""

    def __init__(self) -> None:
        self._open: OpenRequests[asyncio.Future[Any]] = OpenRequests()
        self._timer = Timer(self._end_overdue)

    async def wait[T](self, future: asyncio.Future[T], deadline: float | None) -> T:
        """The result of the future. Raises OverdueError at the deadline, by the clock of the event loop."""
        number = self._open.open(None, future, deadline)
        if deadline is not None and deadline < self._timer.when:
            self._timer.set(future.get_loop(), deadline)
        try:
            return await future
        finally:
            self._open.close(None, number)

    def cancel(self) -> None:
        """Stops the timer."""
        self._timer.cancel()

    def _end_overdue(self) -> None:
        loop = asyncio.get_running_loop()
        for future in self._open.overdue(loop.time()):
            fail(future, OverdueError())
        self._timer.set(loop, self._open.next_deadline())
