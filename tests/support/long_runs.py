"""A pytest plugin for long runs. It implements the marker `alone`, and lets `--last-failed` resume a run."""

from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

import pytest

LAST_FAILED: Final = "cache/lastfailed"
"""The key in pytest's cache under which `--last-failed` finds its tests."""


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(Alone())
    elif hasattr(config, "cache"):
        config.pluginmanager.register(Resume())


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Keep only the failed tests under `--last-failed`. If none exists, pytest would run all the others."""
    if config.getoption("lf", False):
        failed = config.cache.get(LAST_FAILED, {})  # after an error in collection, it has the file's path
        items[:] = [item for item in items if any(node.nodeid in failed for node in item.iter_parents())]
    yield


class Alone:
    """Keeps the other workers of pytest-xdist idle while a test with the marker `alone` runs.

    Each test holds a lock on a file that the workers share. Only that of a marked test is exclusive.
    """

    def __init__(self) -> None:
        self._is_needed = False

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Put the marked tests last, because a worker that reaches one waits until the others are idle."""
        items.sort(key=_is_alone)
        self._is_needed = any(map(_is_alone, items))

    # As the outermost wrapper, this takes the lock before pytest-timeout starts its timer.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if not self._is_needed:
            return (yield)
        import fcntl  # Windows lacks it, and collects none of the marked tests

        with Path(item.config.option.basetemp).with_name("alone.lock").open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX if _is_alone(item) else fcntl.LOCK_SH)
            try:
                return (yield)
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if the test has forked a process


def _is_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


class Resume:
    """After Ctrl-C, counts the unfinished tests as failed, or else `--last-failed` would pass without them."""

    def __init__(self) -> None:
        self._selected: Sequence[str] = ()
        self._finished = set[str]()
        self._was_interrupted = False

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._selected = [item.nodeid for item in session.items]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._selected = ids

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or report.skipped:
            self._finished.add(report.nodeid)

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        self._was_interrupted = excinfo.type is KeyboardInterrupt  # --exitfirst raises a subclass

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        if self._was_interrupted:
            unfinished = {id: True for id in self._selected if id not in self._finished}
            config.cache.set(LAST_FAILED, config.cache.get(LAST_FAILED, {}) | unfinished)
