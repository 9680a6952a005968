"""`LogClock` gives the time that a leader writes into a batch, and that actors see (spec REQUEST-3). Pure.

The time of the store never decreases, so one wrong clock must not move it. It follows the time that a majority
of the voters' clocks has reached. If it is ahead of that, it goes on a little slower than real time. So it
never stands still, and the clocks catch up.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from casty.base import platform
from casty.raft.types import Millis
from casty.replicated.store.state_machine import Store, Writes

AHEAD_RATE: Final = 0.95
"""The speed of a time that is ahead of the clocks. A timer is then late by at most 5 % of its delay."""


def due_after(now: int, delay: int) -> int:
    """Return the due time of a timer that starts at `now`. All values are in milliseconds.

    Actors see times as floats in seconds, where 2.3 - 1.5 < 0.8. If rounding would make the timer look early,
    however the comparison is arranged, it is due one millisecond later (ACTOR-58, spec REPLICA-14).
    """
    due = now + delay
    start = now / 1000
    end = due / 1000
    seconds = delay / 1000
    if end < start + seconds or end - start < seconds or end - seconds < start:
        return due + 1
    return due


class LogClock:
    """`agreed_time` returns the seconds since 1970 by the voters' clocks, or None without a majority."""

    def __init__(self, store: Store, agreed_time: Callable[[], float | None]) -> None:
        self._store = store
        self._agreed_time = agreed_time
        self._platform = platform.current()
        self._least = 0.0
        """The time of the store in seconds, continued until `_least_at`; 0 while the store has no time."""
        self._least_at = 0.0
        self._now = Millis(0)
        self._now_at = -1.0
        """Like `_least_at`, by a clock that never jumps."""
        store.subscribe(self._follow_store)

    def now(self) -> Millis:
        """The present. All calls of one millisecond share the work."""
        uptime = self._platform.uptime()
        if not 0 <= uptime - self._now_at < 0.001:
            least, agreed = self._continued(uptime), self._agreed_time()
            seconds = (least or self._platform.time()) if agreed is None else max(least, agreed)
            self._now = Millis(int(1000 * seconds))
            self._now_at = uptime
        return max(self._now, self._store.time)

    @property
    def ahead_seconds(self) -> float:
        """How far the time of the store is ahead of the voters' clocks."""
        agreed = self._agreed_time()
        return 0.0 if agreed is None else max(0.0, self._continued(self._platform.uptime()) - agreed)

    def _continued(self, uptime: float) -> float:
        return self._least and self._least + AHEAD_RATE * (uptime - self._least_at)

    def _follow_store(self, writes: Writes | None) -> None:
        uptime = self._platform.uptime()
        self._least = max(self._store.time / 1000, self._continued(uptime))
        self._least_at = uptime
