"""A pytest plugin that reports tests that did not run.

Both skips and expected failures (xfail) count. With `--no-unexpected-skips`, any such test that is not
listed in `skips.toml` fails with the reason it did not run. A test whose `platforms` marker excludes this
operating system need not be listed.
"""

import os
import sys
import tomllib
from collections import defaultdict
from collections.abc import Generator, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support import needs

FILE: Final = Path(__file__).with_suffix(".toml")
OPTION: Final = "--no-unexpected-skips"
TESTS_NAMED_MAX: Final = 3
"""The maximum number of tests that the summary lists for each reason."""
PLATFORMS: Final = ("linux", "darwin", "win32")
"""The values of `sys.platform` that the `platforms` marker accepts."""

_EXPECTED: Final = pytest.StashKey["Mapping[str, str]"]()
_IS_FOR_OTHER_PLATFORMS: Final = pytest.StashKey[bool]()


def expected(file: Path) -> dict[str, str]:
    """Read the tests that are allowed to be skipped, as a mapping from test id to reason."""
    return dict(tomllib.loads(file.read_text(encoding="utf-8"))["skip"])


def is_expected(nodeid: str, list_: Iterable[str]) -> bool:
    """Return whether a test is listed, either by its full id or by its id without parameters."""
    return not {nodeid, nodeid.partition("[")[0]}.isdisjoint(list_)


def pytest_addoption(parser: pytest.Parser) -> None:
    text = f"fail each test that is skipped or expected to fail and is not listed in {FILE.name}"
    group = parser.getgroup("skips")
    group.addoption(OPTION, action="store_true", help=text)
    text = "stop unless the selected tests have the programs that they need; if CI is set, first install those"
    group.addoption("--check-needs", action="store_true", help=text)


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers, and load the allowed skips if `--no-unexpected-skips` was given."""
    config.addinivalue_line(
        "markers", "needs(*names): skipped where the machine lacks one of tests/support/needs.py"
    )
    config.addinivalue_line(
        "markers", "platforms(*names, reason): runs only where sys.platform is one of the names"
    )
    if config.getoption(OPTION):
        config.stash[_EXPECTED] = expected(FILE)


def pytest_collection_finish(session: pytest.Session) -> None:
    """With `--check-needs`, end the run if a selected test lacks a dependency."""
    if not session.config.getoption("--check-needs"):
        return
    names = {name for item in session.items for marker in item.iter_markers("needs") for name in marker.args}
    if os.environ.get("CI"):
        names -= needs.install(names)  # only a new process will see them, because the probes are cached
    if missing := sorted(filter(needs.why_missing, names)):
        lines = [f"{needs.why_missing(name)}\n    {needs.NEEDS[name].get}" for name in missing]
        pytest.exit("\n".join(["some tests cannot run. CI=true installs Debian's packages.", *lines]), 1)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that is for other platforms, or needs a missing tool. An unknown name is an error."""
    for marker in item.iter_markers("platforms"):
        _check_platforms_marker(marker)
        if sys.platform not in marker.args:
            item.stash[_IS_FOR_OTHER_PLATFORMS] = True
            pytest.skip(f"only on {' and '.join(marker.args)}: {marker.kwargs['reason']}")
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            if reason := needs.why_missing(name):
                pytest.skip(reason)


def _check_platforms_marker(marker: pytest.Mark) -> None:
    """Reject a misspelled platform, which would skip the test everywhere, and a missing reason."""
    if not marker.args or not set(marker.args) <= set(PLATFORMS):
        raise ValueError(f"platforms: expected one or more of {PLATFORMS}, got {marker.args}")
    if not marker.kwargs.get("reason"):
        raise ValueError('platforms: add reason="...", to say what the other platforms lack')


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With `--no-unexpected-skips`, turn an unlisted skip or expected failure into a failure."""
    report = yield
    if _EXPECTED in item.config.stash and _did_not_run(report) and _IS_FOR_OTHER_PLATFORMS not in item.stash:
        _forbid(report, item.config.stash[_EXPECTED])
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """With `--no-unexpected-skips`, fail an unlisted module that skips itself during collection."""
    report = yield
    if _EXPECTED in collector.config.stash and report.skipped:
        _forbid(report, collector.config.stash[_EXPECTED])
    return report


def _did_not_run(report: pytest.TestReport) -> bool:
    return report.skipped or hasattr(report, "wasxfail")


def _forbid(report: pytest.TestReport | pytest.CollectReport, list_: Mapping[str, str]) -> None:
    if is_expected(report.nodeid, list_):
        return
    what = "was expected to fail" if hasattr(report, "wasxfail") else "was skipped"
    report.longrepr = (
        f"{report.nodeid} {what}: {_reason(report)}\nIt is not listed in {FILE.name}; see {OPTION}."
    )
    report.outcome = "failed"
    if hasattr(report, "wasxfail"):
        del report.wasxfail


def _reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    if hasattr(report, "wasxfail"):
        return str(report.wasxfail) or "no reason was given"
    text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    return text.removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the tests that did not run, grouped by reason, with instructions for installing what was missing."""
    by_reason: dict[str, list[str]] = defaultdict(list)
    reports: list[Any] = [*terminalreporter.getreports("skipped"), *terminalreporter.getreports("xfailed")]
    for report in reports:
        by_reason[_reason(report)].append(report.nodeid)
    if not by_reason:
        return
    total = len(reports)
    terminalreporter.section(f"{total} test{'s' * (total != 1)} did not run")
    for reason, tests in by_reason.items():
        terminalreporter.line(f"{len(tests)} × {reason}")
        if advice := needs.advice(reason):
            terminalreporter.line(f"    To run them: {advice}.")
        for test in tests[:TESTS_NAMED_MAX]:
            terminalreporter.line(f"    {test}")
        if len(tests) > TESTS_NAMED_MAX:
            terminalreporter.line(f"    and {len(tests) - TESTS_NAMED_MAX} more")
