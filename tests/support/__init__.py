"""Shared test helpers."""

import ast
import asyncio
import contextlib
import functools
import gc
import inspect
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import pytest

import casty.testing
from casty.base import platform
from tests.support.steady_loop import SteadyLoop, SteadyPlatform

ROOT: Final = Path(__file__).resolve().parents[2]
"""The root directory of the repository."""
DOCS: Final = ROOT / "casty" / "docs"


def _uvloop() -> asyncio.AbstractEventLoop:
    loop: asyncio.AbstractEventLoop = import_module("uvloop").new_event_loop()
    return loop


REAL_LOOPS: Final = {"asyncio": asyncio.new_event_loop, "uvloop": _uvloop, "steady": SteadyLoop}
if sys.platform == "win32":
    REAL_LOOPS["proactor"] = asyncio.ProactorEventLoop

event_loop = "asyncio"
"""The kind of event loop that `run` creates: "virtual" or a key of `REAL_LOOPS`.

`tests/conftest.py` sets it before each test, according to the test's markers.
"""


@contextlib.contextmanager
def _postponed_full_collections() -> Generator[None]:
    """Keep the garbage collector from scanning its oldest generation. Explicit collections still work.

    After thousands of tests, a worker's heap takes longer to scan than an election timeout lasts, so a
    full collection would make an in-process leader step down.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, 2**30)
    try:
        yield
    finally:
        gc.set_threshold(young, middle, old)


def run[T](main: Coroutine[Any, Any, T], *, timeout: float = 120.0) -> T:
    """Run a coroutine in a new event loop of the kind that the current test uses, and return its result.

    Args:
        main: The coroutine to run.
        timeout: Seconds after which a hung test fails with a traceback. Virtual time does not need it: there,
            `casty.testing.run` detects deadlocks and limits the number of events.
    """
    if event_loop == "virtual":
        return _run_in_virtual_time(main)
    return _run_in_real_time(main, timeout)


def _run_in_virtual_time[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on one simulated host, whose clock, network and threads are simulated but not its files.

    Tests call their nodes' methods directly, so the nodes must share the test's event loop, and therefore its
    host. A simulated disk holds only one data directory, so this host uses the real file system instead. That
    cannot cause a timeout, because the virtual clock stands still during a system call.
    """

    async def with_real_files() -> T:
        host = platform.current()
        host.disk = None
        host.segment_sizes = None
        return await main

    return casty.testing.run(with_real_files)


def _run_in_real_time[T](main: Coroutine[Any, Any, T], timeout: float) -> T:
    async def bounded() -> T:
        if isinstance(loop := asyncio.get_running_loop(), SteadyLoop):
            platform.active.set(SteadyPlatform(loop))
        async with asyncio.timeout(timeout):
            return await main

    with _postponed_full_collections(), asyncio.Runner(loop_factory=REAL_LOOPS[event_loop]) as runner:
        return runner.run(bounded())


def for_each[T](
    name: str, values: Iterable[T], *, ids: Callable[[T], object] = str
) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Like `pytest.mark.parametrize`, but check all values in a single test, which shares its fixtures.

    Use this for hundreds of checks that each take less time than pytest's overhead per test. A failure does not
    stop the remaining checks, and the report names every value that failed.

    Args:
        name: The parameter of the test function that receives each value.
        values: The values to check. There must be at least one.
        ids: Returns the label of a value in the report.
    """
    cases = list(values)
    if not cases:
        raise ValueError(f"{name}: expected at least one value, because a test without values cannot fail")

    def decorate(check: Callable[..., Any]) -> Callable[..., None]:
        @functools.wraps(check)
        def check_all(**fixtures: Any) -> None:
            failures: list[BaseException] = []
            for case in cases:
                try:
                    outcome = check(**fixtures, **{name: case})
                    if inspect.iscoroutine(outcome):
                        run(outcome)
                except (Exception, pytest.fail.Exception) as error:
                    error.add_note(f"with {name} = {ids(case)}")
                    failures.append(error)
            if failures:
                named = ", ".join(error.__notes__[-1].partition(" = ")[2] for error in failures)
                raise BaseExceptionGroup(f"{len(failures)} of {len(cases)} failed: {named}", failures)

        signature = inspect.signature(check)
        others = [each for each in signature.parameters.values() if each.name != name]
        vars(check_all)["__signature__"] = signature.replace(parameters=others)
        return check_all

    return decorate


def syntax_tree(path: Path) -> ast.Module:
    """Parse a Python file.

    The result is not cached: the trees of all modules have a million nodes, which every full garbage
    collection would scan for the rest of the run.
    """
    return ast.parse(path.read_text(encoding="utf-8"))


SEEDS_FACTOR = int(os.environ.get("CASTY_TEST_SEEDS", "1"))
"""The factor by which randomized tests multiply their usual number of seeds."""


def seeds(usual: int, name: str = "seed") -> pytest.MarkDecorator:
    """Parametrize a randomized test with the seeds 0 to `usual` - 1.

    `CASTY_TEST_SEEDS=8` runs eight times as many seeds, and `pytest -m seeds` selects all such tests.
    """
    numbers = range(usual * SEEDS_FACTOR)
    return pytest.mark.parametrize(name, [pytest.param(number, marks=pytest.mark.seeds) for number in numbers])


async def settle() -> None:
    """Yield to the event loop ten times, so that tasks that are not waiting for a timer or I/O can finish."""
    for _ in range(10):
        await asyncio.sleep(0)


async def until_it_waits[T](coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a coroutine as a task, let it run until it blocks, and return the task. Fail if it has finished."""
    task = asyncio.create_task(coroutine)
    for _ in range(3):
        await asyncio.sleep(0)
    assert not task.done()
    return task


def thread_event() -> threading.Event:
    """Return an event on which a node's thread can block while the test's event loop keeps running.

    In virtual time, waiting for a plain `threading.Event` would stop the whole simulation. Call this function
    from within the event loop.
    """
    return platform.current().event()


def logged(caplog: pytest.LogCaptureFixture, by: str = "casty", level: int = logging.WARNING) -> list[str]:
    """Return the messages that the logger `by` and its children have logged at `level` or above.

    Outside virtual time, warnings about a blocked event loop or a slow disk are omitted, because a busy
    machine can cause them in any test.
    """
    records = [record for record in caplog.records if record.name.partition(".")[0] == by]
    if event_loop != "virtual":
        records = [record for record in records if record.name != "casty.cluster.loop_watchdog"]
        records = [record for record in records if "is slow: a write took" not in record.getMessage()]
    return [record.getMessage() for record in records if record.levelno >= level]


class UnprintableError(Exception):
    """An exception whose `str()` and `repr()` raise, as if they read an attribute that was never set."""

    def __str__(self) -> str:
        raise AttributeError

    __repr__ = __str__
