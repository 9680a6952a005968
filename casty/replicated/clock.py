"""`LogClock` gives the time that a leader writes into a command (spec REQUEST-3). Pure.

The time of the log never decreases, so one wrong clock must not move it. It follows the time that a majority of
the voters' clocks has reached. If it is ahead of that, it goes on a little slower than real time. So it never
stands still, and the clocks catch up.

All times are in seconds. `uptime` is that of a clock that never jumps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

AHEAD_RATE: Final = 0.95
"""The speed of a log that is ahead of the clocks."""


def majority_time(clocks: Sequence[float], voters: int, silent: int) -> float | None:
    """The time that a majority of the voters' clocks has reached: the median, or the lower of two.

    `silent` voters are connected, but tell no clock. Returns None if no majority is connected.
    """
    majority = voters // 2 + 1
    if not clocks or len(clocks) + silent < majority:
        return None
    return sorted(clocks)[-min(majority, len(clocks))]


class LogClock:
    """The time of the log, continued by the time that has passed since."""

    def __init__(self) -> None:
        self._time = 0.0
        self._at = 0.0

    def advance(self, log_time: float, uptime: float) -> float:
        """The least time for the next command; 0 while the log has no time. `log_time` is what is applied."""
        if log_time:
            self._time = max(log_time, self._time + AHEAD_RATE * (uptime - self._at) if self._time else 0.0)
            self._at = uptime
        return self._time
