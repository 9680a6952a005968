"""Detects stalls of the suite, so that a node is not blamed for reacting to them.

The suite simulates a node's peers and relays a cluster's frames. While it does not run, a correct node may
step down, start an election or disconnect. The suite has *stalled* if its event loop was late for more than
`STALL_FRACTION` of one of the timeouts that were in effect. See "Stalls" in the README.
"""

import asyncio
import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from time import monotonic
from typing import Final, NamedTuple

from conformance.outcome import ExpectationFailed

TICK_SECONDS: Final = 0.02
"""The interval between measurements. A delay is underestimated by at most this much."""
STALL_FRACTION: Final = 0.75
"""The fraction of a timeout that counts as a stall. Heartbeats normally use up the remaining quarter."""


class _Delay(NamedTuple):
    """A period in which the event loop was late, and the timeouts in effect at its end, in seconds."""

    start: float
    end: float
    timeouts: Collection[float]


class LagMeter:
    """Records when the event loop runs late, and finds the stalls among those delays.

    Args:
        timeouts: Returns the timeouts that are currently in effect, in seconds.
    """

    def __init__(self, timeouts: Callable[[], Collection[float]]) -> None:
        self._timeouts = timeouts
        self._delays: list[_Delay] = []
        self._due = math.inf
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def measuring(self) -> Generator[None]:
        """Measure the lag of the running event loop during the block."""
        self._tick()
        try:
            yield
        finally:
            self.stop()

    def stop(self) -> None:
        """Stop measuring, but keep the delays recorded so far."""
        self._due = math.inf
        if self._timer is not None:
            self._timer.cancel()

    def checkpoint(self) -> float:
        """Record the event loop's current delay, if it is late, and return the monotonic time."""
        now = monotonic()
        if now - self._due > TICK_SECONDS / 5:  # timers are slightly late even on an idle machine
            self._delays.append(_Delay(self._due, now, self._timeouts()))
            self._due = now
        return now

    def stall_before(self, failure: ExpectationFailed | None) -> str:
        """Describe the first stall of the suite that could explain `failure`, or return "" if there was none.

        Only delays that ended before the failure count, which excludes the computation that detected it, and
        all shrinking and cleanup. If `failure` is None, all delays count.
        """
        if failure is not None and failure.is_safety_violation:
            return ""
        end = math.inf if failure is None else failure.detected_at
        for delay in self._ended_between(-math.inf, end):
            for timeout in sorted(delay.timeouts):
                if stall := self._stall_at(delay.end, timeout):
                    return stall
        if failure is not None and failure.seconds:
            return self._stall_at(end, failure.seconds)
        return ""

    def stall_since(self, start: float, timeout: float) -> str:
        """Describe the first stall since the checkpoint `start` that endangered `timeout`, or return ""."""
        for delay in self._ended_between(start, self.checkpoint()):
            if stall := self._stall_at(delay.end, timeout):
                return stall
        return ""

    def _stall_at(self, end: float, timeout: float) -> str:
        """Describe the stall in the `timeout` seconds before `end`, or return "" if there was none."""
        start = end - timeout
        delays = self._ended_between(start, end)
        lost = sum(delay.end - max(delay.start, start) for delay in delays)
        if lost <= STALL_FRACTION * timeout:
            return ""
        total = sum(delay.end - delay.start for delay in delays)
        return f"the suite stalled for {total:.2f} s while a timeout of {timeout:.3g} s was in effect"

    def _ended_between(self, start: float, end: float) -> list[_Delay]:
        first = bisect_right(self._delays, start, key=lambda delay: delay.end)
        last = bisect_right(self._delays, end, key=lambda delay: delay.end)
        return self._delays[first:last]

    def _tick(self) -> None:
        # Unlike a task, a callback runs before the tasks that the same loop iteration wakes with late input.
        self._due = self.checkpoint() + TICK_SECONDS
        self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
