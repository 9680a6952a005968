"""Runs many cases in parallel with pytest workers, and collects the outcomes and the exit status."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable, Collection, Generator, Sequence
from importlib import import_module
from pathlib import Path
from types import FrameType
from typing import Final, Protocol
from zlib import crc32

import pytest

from conformance.case import Case, Layer
from conformance.harness.process_reaper import ProcessReaper
from conformance.levels import Level
from conformance.outcome import Outcome, State
from conformance.report.files import add_failure_to_junit
from conformance.run_result import Run
from conformance.settings import Settings
from conformance.suite.plugin import CATALOGUE_MODULE, FAILED_STATES, OUTCOME_SUFFIX, WORKER_SUFFIX, outcome_of

PACKAGES: Final = {"xdist": "pytest-xdist", "pytest_timeout": "pytest-timeout"}
"""The pytest plugins that must be installed: the package name of each, by module name."""
_JUNIT_VARIABLE: Final = "CONFORMANCE_JUNIT"
"""The variable with the JUnit report's path. Given the path itself, pytest would expand any `$NAME` in it."""


class ProgressListener(Protocol):
    """An object that is notified as cases start and finish, such as the console report."""

    def started(self, case_id: str) -> None:
        """Report that a case has started."""

    def show(self, outcome: Outcome) -> None:
        """Report the outcome of a finished case."""


def missing_packages() -> list[str]:
    """Return the names of the required pytest plugins that are not installed."""
    missing: list[str] = []
    for module, package in PACKAGES.items():
        try:
            import_module(module)
        except ImportError:
            missing.append(package)
    return missing


def run_cases(
    settings: Settings,
    cases: Sequence[Case],
    *,
    workers: int,
    junit: Path | None,
    listener: ProgressListener,
    stop_at: Collection[State] = (),
) -> Run:
    """Run cases in parallel and return their outcomes. No process started by a case survives the call.

    SIGTERM and SIGHUP interrupt the run just like SIGINT, and the outcomes collected so far are returned.

    Args:
        settings: The command under test and the options of the run.
        cases: The cases to run.
        workers: The number of cases that run at the same time.
        junit: Where to write a JUnit XML report, or None for no report.
        listener: The object to notify when a case starts or finishes.
        stop_at: The states that stop the run early. Unlike an interrupted run, it still gets a verdict.
    """
    work = settings.out / ".work"
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)
    settings.write(work / "settings.json")
    ids = [case.id for case in schedule(cases, settings, workers)]
    (work / "cases.txt").write_text("\n".join(ids) + "\n", encoding="utf-8")
    (work / "pytest.ini").write_text("[pytest]\n", encoding="utf-8")
    run = Run()
    began = time.monotonic()
    reaper = ProcessReaper.start()
    try:
        with _interruptible(), _plain_environment(junit):
            plugin = _Listener(run, work, listener, stop_at)
            arguments = _arguments(work, workers, junit)
            if any(case.profile != "protocol" for case in cases):
                arguments.append("--capture=no")  # The console shows progress while such a case runs.
            elif workers == 1:
                # The cases run in this process. Capturing its file descriptors would swallow the progress.
                arguments.append("--capture=sys")
            status = pytest.main(arguments, plugins=[plugin])
        run.interrupted = status == pytest.ExitCode.INTERRUPTED and not run.is_stopped
        if status in (pytest.ExitCode.INTERNAL_ERROR, pytest.ExitCode.USAGE_ERROR):
            run.trouble.append(f"pytest exited with {pytest.ExitCode(status).name}")
    except KeyboardInterrupt:
        run.interrupted = True
    finally:
        strays = reaper.dismiss()
    for file in sorted(work.glob(f"*{OUTCOME_SUFFIX}")):
        outcome = Outcome.from_dict(json.loads(file.read_text(encoding="utf-8")))
        run.outcomes.append(outcome)
        listener.show(outcome)
        if junit is not None and outcome.state in FAILED_STATES:
            case = next(case for case in cases if case.id == outcome.case)
            add_failure_to_junit(junit, file.stem, case, outcome)
    if not (run.interrupted or run.is_stopped):
        run.trouble += [f"had to be killed after the run: {stray.command[:200]}" for stray in strays]
    run.seconds = time.monotonic() - began
    shutil.rmtree(work, ignore_errors=True)
    return run


def schedule(cases: Sequence[Case], settings: Settings, workers: int) -> list[Case]:
    """Return the cases in the order in which they should start.

    Long cases normally come first, so that no worker idles at the end of a run. At the level `raft`, short
    cases do, because a new node usually fails one of them, and their failures are the easiest to understand.
    The `model` cases, which take longest, still start at once if that leaves a worker for the others.
    Otherwise, a single worker runs the cases in order, which is the order in which to fix their failures.
    """
    level = settings.level
    if workers == 1 and level is not Level.RAFT:
        return list(cases)
    ordered = sorted(cases, key=_long_first)
    if level is not Level.RAFT:
        return ordered
    searches = [case for case in ordered if case.group == "model" and not case.unmet_need(settings)]
    others = [case for case in reversed(ordered) if case not in searches]
    if workers <= len(searches):
        return others + searches
    for number, search in enumerate(searches):
        others.insert(2 * number, search)  # pytest-xdist begins by giving each worker two consecutive cases.
    return others


def _long_first(case: Case) -> tuple[bool, float, float, int]:
    """Return the sort key that puts long cases first.

    Cases of equal length are shuffled, because the cases of one group tend to all wait or all need the CPU.
    """
    return case.layer is Layer.SCRIPTED, -case.takes, -case.seconds, crc32(case.id.encode())


def _arguments(work: Path, workers: int, junit: Path | None) -> list[str]:
    """Return pytest's command-line arguments, which isolate it from the user's configuration and plugins."""
    arguments = [
        "--pyargs",  # in a path, pytest would take brackets and colons for a selection of tests
        CATALOGUE_MODULE,
        f"--config-file={work / 'pytest.ini'}",
        "--noconftest",
        "-pconformance.suite.plugin",
        "-ppytest_timeout",
        "-pno:python",
        "-pno:cacheprovider",
        "--assert=plain",  # there are no test modules to rewrite, and the hook slows every import
        f"--conformance-settings={work / 'settings.json'}",
        f"--conformance-cases={work / 'cases.txt'}",
        f"--basetemp={work / 'tmp'}",
    ]
    if workers > 1:
        # Without -P, a worker would import modules such as the user's `queue.py` from the working directory.
        python = shlex.join([os.path.normpath(sys.executable), "-P"])
        arguments += [
            "-pxdist.plugin",
            f"--tx={workers}*popen//python={python}",
            "--dist=load",
            "--maxschedchunk=1",
        ]
    if junit is not None:
        arguments += [f"--junitxml=${_JUNIT_VARIABLE}", "-ojunit_suite_name=conformance"]
    return arguments


@contextlib.contextmanager
def _plain_environment(junit: Path | None) -> Generator[None]:
    ours = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTEST_PLUGINS": ""}
    if junit is not None:
        ours[_JUNIT_VARIABLE] = str(junit)
    before = {name: os.environ.get(name) for name in ours}
    os.environ.update(ours)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


@contextlib.contextmanager
def _interruptible() -> Generator[None]:
    def interrupt(*_: object) -> None:
        signal.raise_signal(signal.SIGINT)

    # A shell ignores SIGINT for background jobs, so the other signals could not become a SIGINT.
    handlers: dict[signal.Signals, Callable[[int, FrameType | None], object]] = {
        signal.SIGINT: signal.default_int_handler,
        signal.SIGTERM: interrupt,
        signal.SIGHUP: interrupt,
    }
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class _Listener:
    """A pytest plugin that collects outcomes in the main process, in place of pytest's terminal reporter."""

    def __init__(self, run: Run, work: Path, listener: ProgressListener, stop_at: Collection[State]) -> None:
        self._run = run
        self._stop_at = stop_at
        self._work = work
        self._listener = listener

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self, config: pytest.Config) -> None:
        reporter = config.pluginmanager.get_plugin("terminalreporter")
        if reporter is not None:
            config.pluginmanager.unregister(reporter)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._listener.started(_case_of(nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        outcome = outcome_of(report)
        if outcome is not None:
            self._run.outcomes.append(outcome)
            self._listener.show(outcome)
            if outcome.state in self._stop_at:
                self._run.is_stopped = True
        elif report.failed:
            lines = report.longreprtext.strip().splitlines() or ["no reason was reported"]
            self._run.trouble.append(f"{_case_of(report.nodeid)}: {lines[-1][:300]}")

    def pytest_runtest_logfinish(self) -> None:
        """Interrupt pytest if a failure stops the run, because `--exitfirst` waits for other workers."""
        if self._run.is_stopped:
            pytest.exit("a case has failed", pytest.ExitCode.INTERRUPTED)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._run.trouble.append(report.longreprtext.strip()[-2000:])

    def pytest_keyboard_interrupt(self) -> None:
        """Send SIGINT to each worker, which then cancels its current case and starts no other."""
        for file in self._work.glob(f"*{WORKER_SUFFIX}"):
            with contextlib.suppress(OSError, ValueError):
                os.kill(int(file.stem), signal.SIGINT)


def _case_of(nodeid: str) -> str:
    """Extract the case id from a pytest node id, such as `election::E-06.2`."""
    return nodeid.rpartition("::")[2].partition(".")[0]
