"""Helpers that run the conformance suite against small nodes and check for leaked resources."""

from __future__ import annotations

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

import pytest

from conformance.case import Case, load
from conformance.harness.env import CaseEnv
from conformance.outcome import Outcome
from conformance.suite.runner import run_case
from conformance.suite.settings import Settings

VARIABLE = "CONFORMANCE_TEST"
"""The variable by which a test knows the processes that exist because of it."""


def fake_node(name: str) -> list[str]:
    """The command of one of `conformance.fake_nodes`."""
    return [sys.executable, "-m", "conformance.fake_nodes", name]


def casty() -> list[str]:
    """The command of the reference node."""
    return [sys.executable, "-m", "casty", "node"]


@dataclass(frozen=True, slots=True)
class Ended:
    """How a run ended."""

    status: int
    out: str
    err: str


class Mark(NamedTuple):
    """What is in the environment of all that a test starts."""

    value: str
    environment: dict[str, str]


def suite(*arguments: str) -> list[str]:
    """The command line of the suite."""
    return [sys.executable, "-m", "conformance", *arguments]


def settings_for(command: Sequence[str], out: Path, **changed: Any) -> Settings:
    """The settings of a run without a baseline."""
    return replace(Settings(command=tuple(command), out=out, expected_failures={}), **changed)


def play(
    run: Callable[[CaseEnv], Awaitable[None]], out: Path, case: Case | None = None, **changed: Any
) -> Outcome:
    """The outcome of `run` in the place of a case, by default E-01. It starts no node."""
    return run_case(replace(case or load()["E-01"], run=run), settings_for(["true"], out, **changed))


def case_runner(command: Sequence[str], out: Path) -> Callable[[str], str]:
    """Returns a function that runs one case against a node. It returns PASS, or the state with the reason."""
    about = subprocess.run([*command, "--describe"], capture_output=True, text=True, timeout=30, check=True)
    caps = frozenset(json.loads(about.stdout)["caps"])
    settings = settings_for(command, out, caps=caps)

    def run(id: str) -> str:
        outcome = run_case(load()[id], settings)
        return " ".join(filter(None, (outcome.state, outcome.reason, outcome.expected, outcome.got)))

    return run


def conformance_run(
    out: Path, cases: Sequence[str], node: Sequence[str], *options: str, **variables: str
) -> Ended:
    """`conformance run`, one case at a time, with these variables in its environment; nothing may be left."""
    with marked() as mark:
        done = subprocess.run(
            suite("run", *cases, "--workers", "1", "--scale", "1", f"--out={out}", *options, "--", *node),
            env=mark.environment | variables,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert strays_of(mark) == []
    return Ended(done.returncode, done.stdout, done.stderr)


@contextmanager
def marked(monkeypatch: pytest.MonkeyPatch | None = None) -> Iterator[Mark]:
    """A mark of its own, which with `monkeypatch` this process has, too."""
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


def strays_of(mark: Mark) -> list[str]:
    """The commands of all processes that were started under the mark and run."""
    return [command for _, command in _marked(mark)]


def _marked(mark: Mark) -> list[tuple[int, str]]:
    wanted = f"{VARIABLE}={mark.value}".encode()
    found: list[tuple[int, str]] = []
    for pid in filter(str.isdecimal, os.listdir("/proc") if os.path.isdir("/proc/self") else []):
        with suppress(OSError):
            with open(f"/proc/{pid}/environ", "rb") as file:
                environment = file.read().split(b"\0")
            if wanted in environment:
                with open(f"/proc/{pid}/cmdline", "rb") as file:
                    found.append((int(pid), file.read().replace(b"\0", b" ").decode(errors="replace")))
    return found


def ignore_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turns off stall detection, so that a case that must fail is never INCONCLUSIVE on a busy machine."""
    monkeypatch.setattr("conformance.harness.lag.monotonic", lambda: 0.0)


def until(condition: Callable[[], object], what: str, seconds: float = 100.0) -> None:
    """Returns when the condition holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        time.sleep(0.02)
