"""A timer that is cheap to reschedule."""

import asyncio
from collections.abc import Callable
from math import inf


class Timer:
    """A one-shot timer that calls `ring` at the most recently set deadline.

    Postponing the deadline is free: the existing event loop handle fires early and then reschedules itself.
    """

    def __init__(self, ring: Callable[[], object]) -> None:
        self.when = inf
        """The current deadline in event loop time, or infinity if the timer is not set."""
        self._ring = ring
        self._handle: asyncio.TimerHandle | None = None
        self._fires_at = inf
        """The time at which `_handle` fires. Stored here because some uvloop handles have no `when()`."""

    def set(self, loop: asyncio.AbstractEventLoop, when: float | None) -> None:
        """Set the deadline in event loop time, or clear it if `when` is None."""
        self.when = inf if when is None else when
        if when is None or (self._handle is not None and self._fires_at <= when):
            return
        if self._handle is not None:
            self._handle.cancel()
        self._start(loop, when)

    def cancel(self) -> None:
        self.when = inf
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _start(self, loop: asyncio.AbstractEventLoop, when: float) -> None:
        self._fires_at = when
        self._handle = loop.call_at(when, self._fire, loop)

    def _fire(self, loop: asyncio.AbstractEventLoop) -> None:
        self._handle = None
        if loop.time() >= self.when:
            self.when = inf
            self._ring()
        elif self.when < inf:
            self._start(loop, self.when)
