"""Estimates how long the apply callback takes, so that commands that would time out can be refused. Pure."""

from typing import Final

WAIT_SHARE: Final = 0.75
"""A command is rejected if its expected latency exceeds this fraction of its timeout.

Without some slack, most commands accepted under overload would time out with an unknown outcome.
"""

FORGET_SECONDS: Final = 5.0
"""Idle time after which the apply time estimate is reset, since the workload may have changed."""

WINDOW: Final = 16
"""Approximate number of samples in the moving average of the apply time."""

OUTLIER_FACTOR: Final = 8
"""A sample is capped at this multiple of the average, unless the previous sample was just as high."""

FAST_SECONDS: Final = 0.0001
"""Apply times below this threshold rarely cause a rejection, so they are not tracked closely."""


class ApplyTime:
    """An exponential moving average of the time it takes to apply one command."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.is_slow = False
        """Whether to time isolated commands as well, so that a stale high estimate can decay."""
        self._last = 0.0

    def age(self, idle_seconds: float) -> None:
        """Reset the estimate if the callback has been idle for longer than FORGET_SECONDS."""
        if idle_seconds > FORGET_SECONDS:
            self.seconds = 0.0
            self._last = 0.0
            self.is_slow = False

    def record(self, seconds: float) -> None:
        """Add a sample. Isolated spikes are damped, since a snapshot or a stall may have caused them."""
        limit = max(self._last, self.seconds * OUTLIER_FACTOR)
        self.seconds += (min(seconds, limit) - self.seconds) / WINDOW
        self._last = seconds
        self.is_slow = max(seconds, self.seconds) > FAST_SECONDS
