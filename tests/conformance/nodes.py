"""Helpers that run the conformance suite against small nodes and check for leaked resources."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import psutil
import pytest

from conformance.case import Case
from conformance.cases import load
from conformance.harness.env import CaseEnv
from conformance.outcome import Outcome
from conformance.settings import Settings
from conformance.suite.runner import run_case

VARIABLE = "CONFORMANCE_TEST"
"""The environment variable that tags every process started by a test, so that leaks can be found."""


def fake_node(name: str) -> list[str]:
    """Return the command line of the fake node `name` from `conformance.fake_nodes`."""
    return [sys.executable, "-m", "conformance.fake_nodes", name]


def casty() -> list[str]:
    """Return the command line of Casty's own node."""
    return [sys.executable, "-m", "casty", "node"]


@dataclass(frozen=True, slots=True)
class RunResult:
    """The exit status and output of a run of the suite."""

    status: int
    out: str
    err: str


class Mark(NamedTuple):
    """A unique tag for the processes that a test starts, and a copy of the environment that carries it."""

    value: str
    environment: dict[str, str]


def suite(*arguments: str) -> list[str]:
    """Return the command line that runs the conformance suite with these arguments."""
    return [sys.executable, "-m", "conformance", *arguments]


def settings_for(command: Sequence[str], out: Path, **changed: Any) -> Settings:
    """Return the suite's settings for testing `command` with no expected failures, with `changed` applied."""
    return replace(Settings(command=tuple(command), out=out, expected_failures={}), **changed)


def play(
    run: Callable[[CaseEnv], Awaitable[None]], out: Path, case: Case | None = None, **changed: Any
) -> Outcome:
    """Run the function `run` as the body of a case (E-01 by default), without a node, and return
    the outcome.
    """
    return run_case(replace(case or load()["E-01"], run=run), settings_for(["true"], out, **changed))


def case_runner(command: Sequence[str], out: Path) -> Callable[[str], str]:
    """Return a function that runs one case against `command`, and returns "PASS" or the state and reason."""
    about = subprocess.run([*command, "--describe"], capture_output=True, text=True, timeout=30, check=True)
    caps = frozenset(json.loads(about.stdout)["caps"])
    settings = settings_for(command, out, caps=caps)

    def run(id: str) -> str:
        outcome = run_case(load()[id], settings)
        return " ".join(filter(None, (outcome.state, outcome.reason, outcome.expected, outcome.got)))

    return run


def conformance_run(
    out: Path, cases: Sequence[str], node: Sequence[str], *options: str, **variables: str
) -> RunResult:
    """Run `conformance run` with one worker and extra environment variables, and assert that no
    process leaks.
    """
    with marked() as mark:
        done = subprocess.run(
            suite("run", *cases, "--workers", "1", "--scale", "1", f"--out={out}", *options, "--", *node),
            env=mark.environment | variables,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert leaked_processes(mark) == []
    return RunResult(done.returncode, done.stdout, done.stderr)


@contextmanager
def marked(monkeypatch: pytest.MonkeyPatch | None = None) -> Iterator[Mark]:
    """Yield a new process tag, and kill every process that still carries it when the block exits.

    With `monkeypatch`, the tag is also set in this process's environment, so all children inherit it.
    """
    value = uuid4().hex
    mark = Mark(value, {**os.environ, VARIABLE: value})
    if monkeypatch is not None:
        monkeypatch.setenv(VARIABLE, value)
    try:
        yield mark
    finally:
        for pid, _ in _marked(mark):
            with suppress(ProcessLookupError):
                os.kill(pid, 9)


def leaked_processes(mark: Mark) -> list[str]:
    """Return the command lines of the running processes that carry `mark`."""
    return [command for _, command in _marked(mark)]


def _marked(mark: Mark) -> list[tuple[int, str]]:
    found: list[tuple[int, str]] = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.environ().get(VARIABLE) == mark.value:
                found.append((process.pid, " ".join(process.cmdline())))
    return found


def ignore_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn off stall detection, so that a case that must fail is never INCONCLUSIVE on a busy machine."""
    monkeypatch.setattr("conformance.harness.lag.monotonic", lambda: 0.0)


def until(condition: Callable[[], object], what: str, seconds: float = 100.0) -> None:
    """Poll until `condition` is true. After `seconds`, fail with a message that includes `what`."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        time.sleep(0.02)
