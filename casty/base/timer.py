"""A timer that can be set again and again at little cost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf


class Timer:
    """Calls `ring` at the time that was set last. A later time costs nothing: the pending handle runs early and
    waits again."""

    def __init__(self, ring: Callable[[], object]) -> None:
        self.when = inf
        """The time that was set last, on the loop's clock; infinite if none is set."""
        self._ring = ring
        self._handle: asyncio.TimerHandle | None = None
        self._fires_at = inf
        """The time of `_handle`. With uvloop, the handle itself does not know it if it is due at once."""

    def set(self, loop: asyncio.AbstractEventLoop, when: float | None) -> None:
        """Sets the time, on the loop's clock; None means never."""
        self.when = inf if when is None else when
        if when is None or (self._handle is not None and self._fires_at <= when):
            return
        if self._handle is not None:
            self._handle.cancel()
        self._start(loop, when)

    def cancel(self) -> None:
        """Clears the time."""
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
