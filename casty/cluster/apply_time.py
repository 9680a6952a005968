"""`ApplyTime` estimates how long the state machines need for a command. Pure."""

from __future__ import annotations

from typing import Final

WAIT_SHARE: Final = 0.75
"""The share of its timeout that a command may be expected to take. Under overload each accepted command takes
so long, so without a reserve most would end as uncertain."""

FORGET_SECONDS: Final = 5.0
"""After so long without a command the estimate is forgotten, because the next commands may be different."""

WINDOW: Final = 16
"""About so many measurements make the average."""

OUTLIER_FACTOR: Final = 8
"""A measurement counts at most as so many times the average, unless the one before it was as high."""

FAST_SECONDS: Final = 0.0001
"""A lower estimate refuses almost nothing, so it is not worth correcting."""


class ApplyTime:
    """The recent average time of a command."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.is_slow = False
        """Whether single commands should be measured, too, so that an old high value does not stay."""
        self._last = 0.0

    def age(self, idle_seconds: float) -> None:
        """Forgets the estimate if the state machines have been idle for long."""
        if idle_seconds > FORGET_SECONDS:
            self.seconds, self._last, self.is_slow = 0.0, 0.0, False

    def note(self, seconds: float) -> None:
        """Adds a measurement. A single high value counts little, because it may be a snapshot or a pause."""
        limit = max(self._last, self.seconds * OUTLIER_FACTOR)
        self.seconds += (min(seconds, limit) - self.seconds) / WINDOW
        self._last = seconds
        self.is_slow = max(seconds, self.seconds) > FAST_SECONDS
