"""`run`: runs a test's coroutine in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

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

    Raises what `main` raises; AssertionError if all tasks wait for each other, or if `main` has not ended after
    `timeout` seconds of virtual time. The error names the tasks and where they wait. Without `timeout`, the
    limit is a million events: about two hours of a cluster. Raises RuntimeError in a running event loop.
    """
    if asyncio._get_running_loop() is not None:
        msg = "run() cannot be called from a running event loop; await the coroutine instead"
        raise RuntimeError(msg)
    clock = Clock()
    host = Host(clock, Network(clock, seed, Quality()), ADDRESS, seed, SYNC_SECONDS)
    state = random.getstate()
    random.seed(seed)
    coroutine = main()
    process = host.start(lambda process: coroutine)
    try:
        clock.run(
            SECONDS_MAX if timeout is None else timeout,
            lambda: _is_done(process) or (timeout is None and clock.happened > EVENTS_MAX),
        )
        if not _is_done(process):
            why = f"the test has not ended after {clock.now:.0f} s of virtual time"
            if clock.is_idle:
                why = "deadlock: all tasks wait, and no timer runs (a blocking call needs asyncio.to_thread)"
            raise AssertionError(f"{why}. These tasks wait:\n{_waiting(process)}")
        _cancel_the_rest(process)
        assert process.main is not None
        result: T = process.main.result()
        return result
    finally:
        host.leave()
        random.setstate(state)


def _is_done(process: Process) -> bool:
    return process.main is not None and process.main.done()


def _cancel_the_rest(process: Process) -> None:
    tasks = process.loop.tasks()
    for task in tasks:
        task.cancel()
    clock = process.host.clock
    if tasks and not clock.run(clock.now + CANCEL_SECONDS, lambda: all(task.done() for task in tasks)):
        raise AssertionError(f"tasks continue {CANCEL_SECONDS:g} s after the test:\n{_waiting(process)}")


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
