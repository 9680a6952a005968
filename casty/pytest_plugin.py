"""A pytest plugin whose fixtures run `async def` tests in virtual time (see `casty.testing`).

pytest loads this module wherever Casty is installed, so other imports are deferred until they are needed.
"""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Generator
from importlib import import_module
from types import MethodType
from typing import TYPE_CHECKING, Any

import pytest

# pytest reads every attribute of a plugin, so it would run a lazy import in every project's tests.
if TYPE_CHECKING:
    from casty.testing import Cluster
    from casty.testing.virtual_time import Runner

_RUNNER: pytest.StashKey[Callable[[], Runner]] = pytest.StashKey()
"""Stash key for the function that lazily creates the runner shared by a test and its fixtures."""


@pytest.hookimpl(hookwrapper=True)  # a wrapper runs before pytest-cov starts measuring
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, object]:
    """Import Casty's public modules now if coverage.py is in use, so that it cannot unload some of them.

    To locate `--cov=shop.accounts`, coverage.py imports `shop`, and then unloads every module that this added.
    It does so again whenever `sys.path` changes. The `casty` package would stay, because pytest imported it for
    this plugin, and would keep exporting old classes that the reimported modules do not recognize.
    """
    if getattr(early_config.known_args_namespace, "cov_source", None) or "coverage" in sys.modules:
        package = import_module("casty")
        for name in package.__all__:
            getattr(package, name)
        for name in ("events", "types", "testing", "workflow"):
            import_module(f"casty.{name}")
    yield


@pytest.fixture
def virtual_time(request: pytest.FixtureRequest) -> Generator[None]:
    """Run an `async def` test and its async fixtures in virtual time, so that sleeps finish instantly."""
    from casty.testing.virtual_time import Runner  # noqa: PLC0415

    item = request.node
    at_end = contextlib.ExitStack()
    test = item.obj

    @functools.cache
    def runner() -> Runner:
        made = Runner()
        at_end.callback(made.close)
        at_end.callback(made.finish)
        return made

    @functools.wraps(test)
    def run_test(**arguments: Any) -> None:
        runner().run(test(**arguments), "main")

    item.stash[_RUNNER] = runner
    if inspect.iscoroutinefunction(test):  # any other test calls `run` itself
        item.obj = run_test
        # Other async plugins override `runtest` with a method that expects a coroutine.
        item.runtest = functools.partial(pytest.Function.runtest, item)
    with at_end:
        yield
    item.obj = test  # for a plugin that runs the test again
    del item.stash[_RUNNER]


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, object]:
    """Run async fixtures in the test's virtual-time event loop, bypassing other async pytest plugins."""
    function = fixturedef.func
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    if not is_async or request.scope != "function" or "virtual_time" not in request.fixturenames:
        yield
        return

    def run_fixture(**arguments: Any) -> Generator[object]:
        request.getfixturevalue("virtual_time")  # so that the loop is torn down after this fixture
        runner = request.node.stash[_RUNNER]()
        bound = function
        if isinstance(function, MethodType) and isinstance(request.instance, type(function.__self__)):
            bound = MethodType(function.__func__, request.instance)
        name = f"fixture {request.fixturename}"
        if inspect.iscoroutinefunction(function):
            yield runner.run(bound(**arguments), name)
        else:
            with runner.entered(contextlib.asynccontextmanager(bound)(**arguments), name) as value:
                yield value

    fixturedef.func = run_fixture
    try:
        yield
    finally:
        fixturedef.func = function


@pytest.fixture
def cluster(virtual_time: None) -> Cluster:
    """Provide a simulated `casty.testing.Cluster`, and run the test in virtual time."""
    from casty.testing import Cluster  # noqa: PLC0415

    return Cluster()
