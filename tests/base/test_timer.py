"""`Timer`, with a clock that the test controls."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any, cast

from casty.base.timer import Timer


class Handle:
    def __init__(self, when: float) -> None:
        self._when = when
        self.is_cancelled = False

    def when(self) -> float:
        return self._when

    def cancel(self) -> None:
        self.is_cancelled = True


class Clock:
    """A fake event loop with only the methods that `Timer` uses."""

    def __init__(self) -> None:
        self.now = 0.0
        self.timers: list[tuple[Handle, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[..., None], *args: Any) -> Handle:
        handle = Handle(when)
        self.timers.append((handle, lambda: callback(*args)))
        return handle

    def advance_to(self, now: float) -> None:
        """Advance the clock and fire the due handles. As in asyncio, a handle may fire slightly too early."""
        self.now = now
        due = [timer for timer in self.timers if timer[0].when() <= now + 1e-9]
        self.timers = [timer for timer in self.timers if timer not in due]
        for handle, fire in due:
            if not handle.is_cancelled:
                fire()

    @property
    def armed(self) -> int:
        return sum(not handle.is_cancelled for handle, _ in self.timers)


def made() -> tuple[Clock, asyncio.AbstractEventLoop, Timer, list[float]]:
    clock = Clock()
    rang: list[float] = []
    return clock, cast("asyncio.AbstractEventLoop", clock), Timer(lambda: rang.append(clock.now)), rang


def test_a_timer_fires_once_at_the_time_that_was_set_last() -> None:
    """ELECT-2: Postponing a timer reuses its handle, advancing it takes effect, and it never fires early."""
    clock, loop, alarm, rang = made()
    alarm.set(loop, 2.0)
    alarm.set(loop, 6.0)
    assert len(clock.timers) == 1
    clock.advance_to(3.0)
    assert rang == []
    clock.advance_to(6.0 - 1e-10)
    assert rang == []
    clock.advance_to(6.0)
    clock.advance_to(7.0)
    assert rang == [6.0]
    alarm.set(loop, 99.0)
    alarm.set(loop, 8.0)
    assert clock.armed == 1
    clock.advance_to(8.0)
    clock.advance_to(100.0)
    assert rang == [6.0, 8.0]


def test_a_timer_can_be_cancelled() -> None:
    """Setting the time to None disarms a timer, and `cancel` also cancels its event loop handle."""
    clock, loop, alarm, rang = made()
    alarm.set(loop, 1.0)
    alarm.set(loop, None)
    clock.advance_to(2.0)
    alarm.set(loop, 3.0)
    alarm.cancel()
    alarm.cancel()
    assert clock.armed == 0
    clock.advance_to(4.0)
    assert rang == []


def test_timer_exposes_its_deadline() -> None:
    """MSG-4: `when` exposes the deadline, so that a caller with a later one can leave the timer alone."""
    clock, loop, alarm, _ = made()
    assert alarm.when == inf
    alarm.set(loop, 2.0)
    assert alarm.when == 2.0
    clock.advance_to(2.0)
    assert alarm.when == inf
    alarm.set(loop, 3.0)
    alarm.set(loop, None)
    assert alarm.when == inf


def test_a_timer_may_be_set_in_its_own_callback() -> None:
    """A timer can be set again from its own callback, as happens after each step of the Raft core."""
    clock = Clock()
    loop = cast("asyncio.AbstractEventLoop", clock)
    rang: list[float] = []

    def ring() -> None:
        rang.append(clock.now)
        alarm.set(loop, clock.now + 1)

    alarm = Timer(ring)
    alarm.set(loop, 0.0)
    for now in range(3):
        clock.advance_to(float(now))
    assert rang == [0.0, 1.0, 2.0]
