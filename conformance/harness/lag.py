"""Measures the suite's own scheduling lag, so that nodes are not blamed for timeouts it causes."""

from __future__ import annotations

import asyncio
from collections import deque
from types import TracebackType
from typing import Final, Self

from conformance._protocol import PING_DEAD_SECONDS
from conformance.outcome import ExpectationFailed

TICK_SECONDS: Final = 0.05
LOST_SHARE: Final = 0.2
"""If the suite was late for more than this part of a time limit, it cannot say that the node broke it."""

EXCUSE: Final = "the suite itself was"
"""Begins each excuse."""


class LagMeter:
    """A task that should run every `TICK_SECONDS`, and notes how much later it runs.

    The event loop is late if the machine has no CPU time for the suite, or if the suite computes for long.
    """

    def __init__(self) -> None:
        self._late: deque[tuple[float, float]] = deque(maxlen=10_000)
        """When the task ran late, and by how many seconds."""
        self._due = 0.0
        """When it should run next."""
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._due = _now()
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def lost(self, seconds: float) -> float:
        """How many of the last `seconds` the event loop did not run when it should have."""
        now = _now()
        overdue = max(0.0, now - self._due)
        return min(seconds, overdue + sum(late for at, late in self._late if at > now - seconds))

    def most_lost(self, seconds: float) -> float:
        """The most that the event loop has lost in any `seconds` since the start."""
        ends = [at for at, _ in self._late]
        sums = (sum(late for at, late in self._late if end - seconds < at <= end) for end in ends)
        return max([self.lost(seconds), *sums])

    def excuse(self, failure: ExpectationFailed, timeout: float) -> str:
        """Why this failure proves nothing about the node; empty if it does.

        Only a failure because of a time limit can be excused. If it names no limit, `timeout` is the limit. A
        node also has a limit: it may close a connection on which the suite was silent for too long (PEER-9).
        """
        silent = self.lost(PING_DEAD_SECONDS)
        if failure.is_cut_off and silent > PING_DEAD_SECONDS / 2:
            return f"{EXCUSE} silent for {silent:.1f} s, so the node was allowed to disconnect: {failure}"
        limit = time_limit(failure, timeout)
        lost = self.lost(limit)
        if lost <= LOST_SHARE * limit:
            return ""
        return f"{EXCUSE} late by {lost:.1f} s of {limit:.1f} s: {failure}"

    async def _run(self) -> None:
        while True:
            self._due = _now() + TICK_SECONDS
            await asyncio.sleep(TICK_SECONDS)
            if (late := _now() - self._due) > TICK_SECONDS / 5:
                self._late.append((_now(), late))


def _now() -> float:
    return asyncio.get_running_loop().time()


def time_limit(failure: BaseException, timeout: float) -> float:
    """The time limit whose end caused the failure, in seconds; 0 if it has another cause."""
    cause: BaseException | None = failure
    while cause is not None:
        if isinstance(cause, ExpectationFailed) and cause.seconds:
            return cause.seconds
        if isinstance(cause, TimeoutError):
            return timeout
        cause = cause.__context__
    return 0.0
