"""Run coroutines in virtual time.

Use `run` for a single coroutine, and `Runner` to share an event loop between a test and its fixtures.
"""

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
"""Time that leftover tasks get to finish after being canceled at the end of a test."""

EVENTS_MAX = 1_000_000
SECONDS_MAX = 1e10
TASKS_NAMED_MAX = 10


def run[T](main: Callable[[], Coroutine[Any, Any, T]], *, seed: int = 0, timeout: float | None = None) -> T:
    """Run an async function like `asyncio.run`, but in virtual time.

    Whenever all tasks are waiting, the clock jumps to the next timer, so sleeps, timeouts and backoff take
    no real time. `asyncio.get_running_loop().time()` returns virtual time; `time.time()` does not.

    Use `asyncio.to_thread` for blocking calls. Other threads, real sockets and subprocesses cannot be
    simulated, and raise an error that says so.

    If an actor fails while no caller is waiting for it, for example in a timer, the run stops with an
    AssertionError chained to the actor's exception. Use `expect_failure` if the failure is intended.

    Args:
        main: Async function to call without arguments. Its exceptions propagate.
        seed: Seed for all randomness. The same seed reproduces the same run.
        timeout: Limit in seconds of virtual time. With `None`, the limit is a million simulated events,
            or about two hours of cluster time.

    Returns:
        The result of `main`.

    Raises:
        AssertionError: An actor failed in the background, the tasks deadlocked, or the limit was reached.
            In the last two cases, the message shows where each task is waiting.
        RuntimeError: An event loop is already running in this thread.

    Example:
        >>> import asyncio
        >>> from casty.testing import run
        >>> async def main():
        ...     await asyncio.sleep(3600)
        ...     return round(asyncio.get_running_loop().time())
        >>> run(main)
        3600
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
    """Runs coroutines on a virtual-time event loop that advances only during calls to `wait`.

    The coroutines share one set of context variables.
    """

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
        """Run the loop until `future` is done. Raise AssertionError on deadlock, timeout or actor failure."""
        __tracebackhide__ = True
        clock = self._clock
        events_max = self._clock.happened + EVENTS_MAX

        def should_stop() -> bool:
            if future.done() or self._failures.pending is not None:
                return True
            return timeout is None and clock.happened > events_max

        clock.run(clock.now + (SECONDS_MAX if timeout is None else timeout), should_stop)
        self._failures.check()
        if not future.done():
            why = f"the test is still running after {clock.now:.0f} s of virtual time"
            if clock.is_idle:
                why = (
                    "deadlock: all tasks are waiting with no timer set (blocking calls need asyncio.to_thread)"
                )
            raise AssertionError(f"{why}. Waiting tasks:\n{_format_tasks(self._process)}")

    def run[T](self, work: Coroutine[Any, Any, T], name: str) -> T:
        """Run a coroutine to completion, leaving other tasks alive."""
        __tracebackhide__ = True
        task = self.start(work, name)
        try:
            self.wait(task)
        finally:
            task.cancel()
        return task.result()

    @contextmanager
    def entered[T](self, manager: AbstractAsyncContextManager[T], name: str) -> Generator[T]:
        """Enter and exit an async context manager within a single task.

        Task groups, timeouts and nodes must all be exited by the task that entered them.
        """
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
        """Cancel the remaining tasks and close async generators, as `asyncio.run` does."""
        tasks = self.loop.tasks()
        for task in tasks:
            task.cancel()
        self._wait_for_exit(tasks)
        self._wait_for_exit([self.start(self.loop.shutdown_asyncgens(), "the end of async generators")])
        self._failures.check()

    def _wait_for_exit(self, tasks: list[asyncio.Task[Any]]) -> None:
        if not self._clock.run(self._clock.now + CANCEL_SECONDS, lambda: all(task.done() for task in tasks)):
            raise AssertionError(
                f"tasks ignored cancellation for {CANCEL_SECONDS:g} s:\n{_format_tasks(self._process)}"
            )

    def close(self) -> None:
        """Stop the simulated process immediately and restore the global random state."""
        self._host.leave()
        random.setstate(self._random_state)


def _format_tasks(process: Process) -> str:
    """List the test's tasks and where each is waiting."""
    tasks = process.loop.tasks()
    shown = tasks[:TASKS_NAMED_MAX]
    lines = [f"  {task.get_name()}: {_format_stack(task.get_coro())}" for task in shown]
    more = len(tasks) - len(lines)
    return "\n".join(lines + ([f"  and {more} more"] if more else []))


def _format_stack(coroutine: object) -> str:
    """Format a suspended coroutine's call stack, outermost function first."""
    parts = [(each.__qualname__, each.cr_frame) for each in awaited(coroutine)]
    return " > ".join(f"{name} ({frame.f_code.co_filename}:{frame.f_lineno})" for name, frame in parts)
