"""`run` runs a test's coroutine in virtual time. `Runner` runs several in one event loop, for fixtures."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any

from casty.base.futures import resolve
from casty.testing.failures import FailureMonitor
from casty.testing.sim.clock import Clock
from casty.testing.sim.network import Network, Quality
from casty.testing.sim.process import Host, Process, awaited

ADDRESS = "127.1.0.0"
SYNC_SECONDS = (0.0005, 0.005)
CANCEL_SECONDS = 60.0
"""How long the tasks that are left at the end have to react to their cancellation."""

EVENTS_MAX = 1_000_000
SECONDS_MAX = 1e10
TASKS_NAMED_MAX = 10


def run[T](main: Callable[[], Coroutine[Any, Any, T]], *, seed: int = 0, timeout: float | None = None) -> T:
    """Runs `main()` like `asyncio.run`, but in virtual time, and returns its result.

    When all tasks wait, the time jumps to the next timer. So an hour of sleep, a timeout and a backoff take no
    real time. The same seed gives the same run. `asyncio.get_running_loop().time()` is the virtual time;
    `time.time()` is not.

    Blocking calls run with `asyncio.to_thread`. Other threads, sockets and processes belong to the real system,
    and raise an error that says so.

    If an actor fails while no caller is waiting for it, as in a timer, the run stops with an AssertionError
    whose cause is the actor's exception. Use `expect_failure` if the test intends that.

    Raises what `main` raises; AssertionError if all tasks wait for each other, or if `main` has not ended after
    `timeout` seconds of virtual time. The error names the tasks and where they wait. Without `timeout`, the
    limit is a million events: about two hours of a cluster. Raises RuntimeError in a running event loop.
    """
    runner = Runner(seed)
    try:
        task = runner.start(main(), "main")
        runner.wait(task, timeout)
        runner.finish()
        return task.result()
    finally:
        runner.close()


class Runner:
    """An event loop in virtual time that runs only during `wait`. Its tasks share their context variables."""

    def __init__(self, seed: int = 0) -> None:
        if asyncio._get_running_loop() is not None:
            msg = "run() cannot be called from a running event loop; await the coroutine instead"
            raise RuntimeError(msg)
        self._clock = clock = Clock()
        self._host = Host(clock, Network(clock, seed, Quality()), ADDRESS, seed, SYNC_SECONDS)
        self._process = self._host.start(lambda process: asyncio.sleep(0))
        self._failures = FailureMonitor()
        self._process.failure_observer = self._failures
        self._context = self._process.context.copy()
        self.loop = self._process.loop
        self._random_state = random.getstate()
        random.seed(seed)

    def start[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        return self.loop.create_task(work, name=name, context=self._context)

    def wait(self, future: asyncio.Future[Any], timeout: float | None = None) -> None:
        """Runs until the future is done. Raises AssertionError as `run` does."""
        __tracebackhide__ = True
        clock, events_max = self._clock, self._clock.happened + EVENTS_MAX

        def should_stop() -> bool:
            if future.done() or self._failures.pending is not None:
                return True
            return timeout is None and clock.happened > events_max

        clock.run(clock.now + (SECONDS_MAX if timeout is None else timeout), should_stop)
        self._failures.check()
        if not future.done():
            why = f"the test has not ended after {clock.now:.0f} s of virtual time"
            if clock.is_idle:
                why = "deadlock: all tasks wait, and no timer runs (a blocking call needs asyncio.to_thread)"
            raise AssertionError(f"{why}. These tasks wait:\n{_waiting(self._process)}")

    def run[T](self, work: Coroutine[Any, Any, T], name: str) -> T:
        """Runs the coroutine to its end. Other tasks stay."""
        __tracebackhide__ = True
        task = self.start(work, name)
        try:
            self.wait(task)
        finally:
            task.cancel()
        return task.result()

    @contextmanager
    def entered[T](self, manager: AbstractAsyncContextManager[T], name: str) -> Generator[T]:
        """Enters and leaves `manager` in one task, as task groups, timeouts and nodes need it."""
        value: asyncio.Future[T] = self.loop.create_future()
        may_leave: asyncio.Future[None] = self.loop.create_future()

        async def hold() -> None:
            async with manager as result:
                value.set_result(result)
                await may_leave

        task = self.start(hold(), name)
        task.add_done_callback(lambda _: value.cancel())
        self.wait(value)
        if value.cancelled():
            task.result()
        try:
            yield value.result()
        finally:
            resolve(may_leave, None)
            self.wait(task)
            task.result()

    def finish(self) -> None:
        """Cancels the tasks that are left, and then closes the async generators, as `asyncio.run` does."""
        tasks = self.loop.tasks()
        for task in tasks:
            task.cancel()
        self._outlast(tasks)
        self._outlast([self.start(self.loop.shutdown_asyncgens(), "the end of async generators")])
        self._failures.check()

    def _outlast(self, tasks: list[asyncio.Task[Any]]) -> None:
        if not self._clock.run(self._clock.now + CANCEL_SECONDS, lambda: all(task.done() for task in tasks)):
            raise AssertionError(
                f"tasks continue {CANCEL_SECONDS:g} s after the test:\n{_waiting(self._process)}"
            )

    def close(self) -> None:
        """Ends everything at once."""
        self._host.leave()
        random.setstate(self._random_state)


def _waiting(process: Process) -> str:
    """The tasks of the test, each with the functions in which it waits."""
    tasks = process.loop.tasks()
    lines = [f"  {task.get_name()}: {_place(task.get_coro())}" for task in tasks[:TASKS_NAMED_MAX]]
    more = len(tasks) - len(lines)
    return "\n".join(lines + ([f"  and {more} more"] if more else []))


def _place(coroutine: object) -> str:
    """Where the coroutine waits, from the outermost function to the innermost."""
    parts = [(each.__qualname__, each.cr_frame) for each in awaited(coroutine)]
    return " > ".join(f"{name} ({frame.f_code.co_filename}:{frame.f_lineno})" for name, frame in parts)
