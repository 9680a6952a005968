"""Threads that take turns, in an order that the clock decides.

They are real threads, because blocking code can wait only in a thread. But a thread runs only while the clock
waits for it, and stops when it waits itself: for the disk, a queue or another thread. So the seed decides in
which order threads run.
"""

from __future__ import annotations

import contextvars
import math
import sys
import traceback
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Condition, Event, Lock, Thread, current_thread

from casty.testing.sim.clock import Clock

WAKE_SECONDS = 30e-6
"""The time from the end of a wait until the thread runs."""

REAL_SECONDS_MAX = 60.0
"""So long a thread may compute. One that takes longer waits for something outside of the simulation."""


class Killed(BaseException):
    """Ends a thread whose process has ended."""


class Threads:
    """The threads of one process."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.is_over = False
        self.free_at = 0.0
        """No thread runs before this time, because the process is paused."""
        self.all: list[SimulatedThread] = []
        """Those that have started and not ended."""
        self.loop_blocked: Callable[[float], object] = lambda seconds: None
        """Called when the event loop has waited so long for a thread, with the clock standing still."""

    def kill(self) -> None:
        """Ends all threads where they wait."""
        self.is_over = True
        for thread in list(self.all):
            thread.go_on(thread.waits)

    def sleep(self, seconds: float) -> None:
        """Waits so long in a thread. On the event loop it does not wait, because nothing else could run."""
        thread = self.require_alive()
        if thread is not None:
            thread.go_on_after(seconds)
            thread.wait()

    def wait_for(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        """Waits until the condition holds, at most `timeout` seconds. Returns whether it holds."""
        thread = self.require_alive()
        if condition():
            return True
        if thread is None:
            assert timeout is not None, "the event loop is blocked by what it waits for"
            return self._block_loop(condition, timeout)
        thread.awaited = condition
        if timeout is not None:
            thread.go_on_after(timeout)
        thread.wait()
        return condition()

    def _block_loop(self, condition: Callable[[], bool], timeout: float) -> bool:
        """The event loop waits: lets those threads run that go on within this time."""
        left = timeout
        while not condition():
            thread = min(self.all, key=lambda each: each.goes_on_at, default=None)
            if thread is None or thread.goes_on_at > self.clock.now + left or self.clock.now < self.free_at:
                self.loop_blocked(timeout)
                return False
            left -= max(0.0, thread.goes_on_at - self.clock.now)
            thread.go_on(thread.waits)
        self.loop_blocked(timeout - left)
        return True

    def rouse(self) -> None:
        """Wakes the threads whose condition holds now."""
        for thread in self.all:
            if thread.awaited is not None and thread.awaited():
                thread.awaited = None
                thread.go_on_after(WAKE_SECONDS, has_waited=True)

    def require_alive(self) -> SimulatedThread | None:
        """The calling thread; None for that of the event loop."""
        if self.is_over:
            raise Killed
        thread = current_thread()
        return thread if isinstance(thread, SimulatedThread) else None


class SimulatedThread(Thread):
    def __init__(self, threads: Threads, run: Callable[[], object], name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.awaited: Callable[[], bool] | None = None
        self.waits = 0
        """Rises with each begin and each end of a wait."""
        self.goes_on_at = math.inf
        """When its wait ends; infinite if that is not known."""
        self._threads = threads
        self._work = run
        self._variables = contextvars.copy_context()
        self._may_run, self._has_paused = Lock(), Lock()
        self._may_run.acquire()
        self._has_paused.acquire()
        self._has_begun = self._has_ended = False

    def start(self) -> None:
        self._threads.all.append(self)
        self.go_on_after(WAKE_SECONDS, has_waited=True)

    def go_on_after(self, seconds: float, *, has_waited: bool = False) -> None:
        """Ends the next wait after so long, or with `has_waited` the current one, unless it ends before."""
        number = self.waits if has_waited else self.waits + 1
        self.goes_on_at = self._threads.clock.now + seconds
        self._threads.clock.after(seconds, lambda: self.go_on(number))

    def go_on(self, number: int) -> None:
        """Called by the clock: lets the thread run until it waits again or ends, unless that wait has ended."""
        if self._has_ended or number != self.waits:
            return
        if self._threads.clock.now < self._threads.free_at and not self._threads.is_over:
            self._threads.clock.at(self._threads.free_at, lambda: self.go_on(number))
            return
        self.goes_on_at = math.inf
        if self._has_begun:
            self._may_run.release()
        elif self._threads.is_over:
            self._end()
            return
        else:
            self._has_begun = True
            super().start()
        if not self._has_paused.acquire(timeout=REAL_SECONDS_MAX):
            self._end()
            frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage] (documented in the library reference)
            stack = "".join(traceback.format_stack(frames.get(self.ident or 0), 5))
            text = "it blocks virtual time. A thread may compute, but not wait for another task or thread"
            raise RuntimeError(f"thread {self.name!r} has run for {REAL_SECONDS_MAX:g} s: {text}\n{stack}")

    def wait(self) -> None:
        """Called by the thread: lets others run until the clock continues it."""
        self.waits += 1
        self._has_paused.release()
        self._may_run.acquire()
        self.waits += 1
        self.awaited = None
        if self._threads.is_over:
            raise Killed

    def run(self) -> None:
        try:
            self._variables.run(self._work)
        except Killed:
            pass
        finally:
            self._end()
            self._has_paused.release()

    def _end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._threads.all.remove(self)
            self._threads.rouse()

    def is_alive(self) -> bool:
        return self in self._threads.all

    def join(self, timeout: float | None = None) -> None:
        self._threads.wait_for(lambda: self._has_ended, timeout)


class SimulatedQueue[T](SimpleQueue[T]):
    def __init__(self, threads: Threads) -> None:
        super().__init__()
        self._threads = threads

    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        super().put(item)
        self._threads.rouse()

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        if block and not self._threads.wait_for(lambda: not self.empty(), timeout):
            raise Empty
        return super().get(block=False)


class SimulatedEvent(Event):
    def __init__(self, threads: Threads) -> None:
        super().__init__()
        self._threads = threads

    def set(self) -> None:
        super().set()
        self._threads.rouse()

    def wait(self, timeout: float | None = None) -> bool:
        return self._threads.wait_for(self.is_set, timeout)


class SimulatedCondition(Condition):
    """No thread ever waits for its lock, because only one runs, and it waits for nothing else meanwhile."""

    def __init__(self, threads: Threads) -> None:
        super().__init__()
        self._threads = threads

    def wait_for[T](self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        self.release()
        try:
            self._threads.wait_for(lambda: bool(predicate()), timeout)
        finally:
            self.acquire()
        return predicate()

    def notify(self, n: int = 1) -> None:
        self._threads.rouse()

    def notify_all(self) -> None:
        self._threads.rouse()
