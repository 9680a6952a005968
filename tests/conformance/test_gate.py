"""`conformance run --gate safety`, under which the safety properties decide the exit status."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from conformance.cases import load
from conformance.cli import main
from conformance.levels import Level
from conformance.library.properties import LINEARIZABLE_READS, LIVENESS
from conformance.outcome import Outcome, State
from conformance.report.coverage import measure_coverage
from conformance.report.safety import assess
from conformance.run_result import Exit, Run
from conformance.suite.run import apply_safety_gate
from conformance.suite.selection import select
from tests.conformance.findings import ended
from tests.conformance.nodes import conformance_run, settings_for

ADAPTER = [sys.executable, str(Path(__file__).with_name("library_adapter.py"))]
TIMER = ended("E-40", candidates=["ELECT-1"])


def gate(*changed: Outcome, profile: str = "protocol", interrupted: bool = False, **options: Any) -> Exit:
    """Return the gate's status for a whole level or profile, in which all other cases passed."""
    level = Level.RAFT if profile == "protocol" else Level.STRICT
    cases = select(load().values(), [], level=level, profile=profile)
    others = {case.id for case in cases} - {outcome.case for outcome in changed}
    outcomes = [*changed, *(ended(id, State.PASS) for id in others)]
    settings = settings_for(["node"], Path(), level=level, **options)
    status = Run(outcomes, interrupted=interrupted).status(len(outcomes), strict=False)
    rows = assess(load(), outcomes, measure_coverage(load(), outcomes, settings))
    return apply_safety_gate(status, rows, settings)


@pytest.mark.parametrize(
    ("outcome", "status"),
    [
        pytest.param(TIMER, 0, id="timer"),
        pytest.param(ended("E-40", State.INCONCLUSIVE), 0, id="timer without a verdict"),
        pytest.param(ended("E-40", State.XPASS), 0, id="stale baseline"),
        pytest.param(ended("E-06", rules=["VOTE-3"]), 1, id="unsafe"),
        pytest.param(ended("E-06", State.XFAIL, rules=["VOTE-3"]), 1, id="unsafe as the baseline expects"),
        pytest.param(ended("E-06", candidates=["VOTE-3"]), 2, id="possibly unsafe"),
        pytest.param(ended("P-77", State.INCOMPLETE), 2, id="no strace"),
        pytest.param(ended("Z-05", rules=["ELECT-1"]), 2, id="search stopped by liveness"),
        pytest.param(ended("E-40", State.HARNESS_ERROR), 3, id="harness error"),
    ],
)
def test_status_follows_the_safety_properties(outcome: Outcome, status: int) -> None:
    assert gate(outcome) == status


def test_baseline_does_not_excuse_an_unchecked_property() -> None:
    assert gate(ended("P-77", State.INCOMPLETE), expected_skips=frozenset({"P-77"})) == 2


def test_shortened_search_does_not_pass() -> None:
    assert gate(model_seconds=1) == 2


def test_interrupted_run_does_not_pass() -> None:
    assert gate(TIMER, interrupted=True) == 130


def test_library_needs_reads_only_if_it_declares_them() -> None:
    reads = frozenset({"read"})
    answered = [ended(id, State.PASS, answered_reads=9) for id in ("B-04", "B-05")]
    assert gate(profile="library") == 0
    assert gate(profile="library", caps=reads) == 2
    assert gate(*answered, profile="library", caps=reads) == 0
    assert gate(ended("B-04", rules=[LINEARIZABLE_READS.rule]), profile="library", caps=reads) == 1


def test_library_search_that_liveness_stopped_does_not_pass() -> None:
    assert gate(ended("B-01", rules=[LIVENESS.rule], safe_trials=31), profile="library") == 2


@pytest.mark.parametrize("option", ["--profile=store", "--strict", "--no-unexpected-skips"])
def test_gate_refuses_options_that_it_cannot_honor(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="64"):
        main(["run", "--gate", "safety", option, "--", "true"])
    assert "omit --gate" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.extended
@pytest.mark.parametrize(
    ("variations", "status", "reason", "verdict"),
    [
        ([], 2, "persistence is partial", "partial"),
        (["forgets-vote"], 1, "persistence is FAIL", "does not conform"),
    ],
)
def test_last_line_names_the_gate_and_reports_keep_their_verdict(
    variations: list[str], status: int, reason: str, verdict: str, tmp_path: Path
) -> None:
    options = ("--profile=library", "--gate=safety", "--trials=10", "--seed=1")
    run = conformance_run(tmp_path, ["B-01"], [*ADAPTER, *variations], *options)
    last = run.err.splitlines()[-1]
    assert run.status == status
    assert last.startswith(f"conformance: --gate safety gives exit status {status}: ")
    assert reason in last
    assert json.loads((tmp_path / "results.json").read_bytes())["verdict"] == verdict


@pytest.mark.processes
@pytest.mark.extended
def test_node_that_does_not_start_is_untested(tmp_path: Path) -> None:
    run = conformance_run(tmp_path, ["E-06"], ["false"], "--gate=safety")
    assert run.status == 2
    assert run.err.endswith("exit status 2: no safety property was tested\n")
