"""Deterministically scheduled threads.

These are real threads, because blocking code needs one to wait in, but only one runs at a time. The clock
resumes a thread and waits until it blocks again on the disk, a queue or another thread. The seed therefore
determines the order in which threads run.
"""

import contextvars
import math
import sys
import traceback
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Condition, Event, Lock, Thread, current_thread  # noqa: TID251

from casty.testing.sim.clock import Clock
from casty.testing.sim.imports import Imports

WAKE_SECONDS = 30e-6
"""Scheduling latency between waking a thread and running it."""

REAL_SECONDS_MAX = 60.0
"""Real time that a thread may run before it is assumed to be blocked on something outside the simulation."""


class Killed(BaseException):
    """Raised in a thread to unwind it when its process is killed."""


class Threads:
    """The threads of one process."""

    def __init__(self, clock: Clock, imports: Imports) -> None:
        self.clock = clock
        self.imports = imports
        self.is_over = False
        self.free_at = 0.0
        """No thread runs before this time, because the process is paused."""
        self.is_suspended = False
        """Whether the process is paused until further notice."""
        self.postponed: list[Callable[[], object]] = []
        """The wakeups that became due while the threads were suspended."""
        self.all: list[SimulatedThread] = []
        """The threads that are alive."""
        self.loop_blocked: Callable[[float], object] = lambda seconds: None
        """Called with the virtual seconds that the event loop spent blocked on a thread."""

    def suspend(self) -> None:
        """Wake no thread until `resume` is called."""
        self.is_suspended = True

    def resume(self) -> None:
        self.is_suspended = False
        for wake in self.postponed:
            self.clock.after(0, wake)
        self.postponed.clear()

    def kill(self) -> None:
        """Wake no thread again."""
        self.is_over = True

    def unwind(self) -> None:
        """Raise `Killed` in every thread of a killed process, at the point where it is waiting."""
        for thread in list(self.all):
            thread.unwind()

    def sleep(self, seconds: float) -> None:
        """Suspend the calling thread for the given number of virtual seconds.

        If called from the event loop, return immediately, because nothing else could run in the meantime.
        """
        thread = self.require_alive()
        if thread is not None:
            thread.resume_after(seconds)
            thread.wait()

    def wait_for(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for `condition`, and return whether it holds."""
        thread = self.require_alive()
        if condition():
            return True
        if thread is None:
            assert timeout is not None, "the event loop is blocked by what it waits for"
            return self._block_loop(condition, timeout)
        thread.awaited = condition
        if timeout is not None:
            thread.resume_after(timeout)
        thread.wait()
        return condition()

    def _block_loop(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Block the event loop until `condition` holds, running the threads that wake within `timeout`."""
        left = timeout
        while not condition():
            thread = min(self.all, key=lambda each: each.resumes_at, default=None)
            is_paused = self.is_suspended or self.clock.now < self.free_at
            if thread is None or thread.resumes_at > self.clock.now + left or is_paused:
                self.loop_blocked(timeout)
                return False
            left -= max(0.0, thread.resumes_at - self.clock.now)
            thread.resume(thread.waits)
        self.loop_blocked(timeout - left)
        return True

    def wake_waiters(self) -> None:
        """Wake the threads whose condition holds now."""
        for thread in self.all:
            if thread.awaited is not None and thread.awaited():
                thread.awaited = None
                thread.resume_after(WAKE_SECONDS, has_waited=True)

    def require_alive(self) -> SimulatedThread | None:
        """Return the calling simulated thread, or None if called from the event loop.

        Raise `Killed` if the simulated process has ended.
        """
        if self.is_over:
            raise Killed
        thread = current_thread()
        return thread if isinstance(thread, SimulatedThread) else None


class SimulatedThread(Thread):
    def __init__(self, threads: Threads, run: Callable[[], object], name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.awaited: Callable[[], bool] | None = None
        self.waits = 0
        """Incremented whenever a wait starts or ends, so that stale wakeups can be ignored."""
        self.resumes_at = math.inf
        """When the thread is scheduled to resume, or infinity if it is not."""
        self._threads = threads
        self._work = run
        self._variables = contextvars.copy_context()
        self._may_run = Lock()
        self._has_paused = Lock()
        self._may_run.acquire()
        self._has_paused.acquire()
        self._has_begun = self._has_ended = False

    def start(self) -> None:
        self._threads.all.append(self)
        self.resume_after(WAKE_SECONDS, has_waited=True)

    def resume_after(self, seconds: float, *, has_waited: bool = False) -> None:
        """Schedule the thread to wake up after the given number of seconds.

        The wakeup ends the thread's current wait if `has_waited` is true, and its next wait otherwise.
        """
        number = self.waits if has_waited else self.waits + 1
        self.resumes_at = self._threads.clock.now + seconds
        self._threads.clock.after(seconds, lambda: self.resume(number))

    def resume(self, number: int) -> None:
        """Run the thread until it blocks or exits.

        `number` identifies the wait that this wakeup was scheduled for. Do nothing if that wait has already
        ended.
        """
        if self._has_ended or number != self.waits or self._threads.is_over:
            return
        if self._threads.is_suspended:
            self._threads.postponed.append(lambda: self.resume(number))
            return
        if self._threads.clock.now < self._threads.free_at:
            self._threads.clock.at(self._threads.free_at, lambda: self.resume(number))
            return
        self._run_until_blocked()

    def unwind(self) -> None:
        """Let the thread of a killed process exit."""
        if self._has_begun:
            self._run_until_blocked()
        else:
            self._end()

    def _run_until_blocked(self) -> None:
        self.resumes_at = math.inf
        with self._threads.imports:
            if self._has_begun:
                self._may_run.release()
            else:
                self._has_begun = True
                super().start()
            has_paused = self._has_paused.acquire(timeout=REAL_SECONDS_MAX)
        if not has_paused:
            self._end()
            frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage] (documented in the library reference)  # noqa: TID251
            stack = "".join(traceback.format_stack(frames.get(self.ident or 0), 5))
            text = (
                "virtual time cannot advance until the thread finishes. A thread may compute, but not wait "
                "for another task or thread"
            )
            raise RuntimeError(f"thread {self.name!r} has run for {REAL_SECONDS_MAX:g} s: {text}\n{stack}")

    def wait(self) -> None:
        """Suspend the calling thread until the clock resumes it."""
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
            self._threads.wake_waiters()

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
        self._threads.wake_waiters()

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
        self._threads.wake_waiters()

    def wait(self, timeout: float | None = None) -> bool:
        return self._threads.wait_for(self.is_set, timeout)


class SimulatedCondition(Condition):
    """A condition variable whose lock is never contended, because only one thread runs at a time."""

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
        self._threads.wake_waiters()

    def notify_all(self) -> None:
        self._threads.wake_waiters()
