"""A design that the Raft paper allows fails as one deviation, and is never called unsafe."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from conformance.cases import load
from conformance.levels import Level
from conformance.outcome import Outcome, State
from conformance.report.deviations import harmless_checks
from conformance.suite.runner import run_case
from tests.conformance.nodes import ignore_lag, settings_for
from tests.mutants import table, tutorial

pytestmark = [pytest.mark.processes, pytest.mark.extended]


@pytest.fixture(autouse=True)
def without_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_lag(monkeypatch)


def run_on_mutant(folder: Path, name: str, case: str) -> Outcome:
    [mutant] = [each for each in table.load(table.TUTORIAL) if each.name == name]
    command = [sys.executable, str(tutorial.write_node(folder, mutant))]
    return run_case(
        load()[case],
        replace(settings_for(command, folder / "out"), level=Level.RAFT, caps=frozenset({"kv", "prevote"})),
    )


@pytest.mark.parametrize(
    ("mutant", "case", "is_deviation"),
    [
        ("rejection-deletes-the-conflict", "R-70", True),
        ("rejection-deletes-one-entry-too-many", "R-05", False),
        ("denies-votes-while-it-hears-a-leader", "E-59", True),
        pytest.param("ignores-votes-while-it-hears-a-leader", "E-59", True, marks=pytest.mark.slow),
        pytest.param("counts-the-whole-request", "R-69", True, marks=pytest.mark.slow),
        pytest.param("any-success-matches-the-whole-log", "R-71", False, marks=pytest.mark.slow),
        pytest.param("appends-no-noop", "R-24", True, marks=pytest.mark.slow),
        ("appends-two-noops", "R-72", True),
    ],
)
def test_only_the_safe_variant_of_a_choice_is_a_deviation(
    tmp_path: Path, mutant: str, case: str, is_deviation: bool
) -> None:
    outcome = run_on_mutant(tmp_path, mutant, case)
    assert outcome.state is State.FAIL
    assert bool(harmless_checks(outcome)) == is_deviation


@pytest.mark.parametrize(
    "mutant",
    ["counts-the-whole-request", pytest.param("any-success-matches-the-whole-log", marks=pytest.mark.slow)],
)
def test_dependent_case_waits_for_the_case_that_tests_the_choice(tmp_path: Path, mutant: str) -> None:
    """Neither leader is blamed for the bug of Figure 8."""
    outcome = run_on_mutant(tmp_path, mutant, "R-22")
    assert (outcome.state, outcome.waits_for, outcome.rules) == (State.INCONCLUSIVE, "R-69", [])


def test_voter_that_protects_its_leader_is_not_accused_of_losing_its_term(tmp_path: Path) -> None:
    outcome = run_on_mutant(tmp_path, "denies-votes-while-it-hears-a-leader", "P-02")
    assert (outcome.state, outcome.waits_for, outcome.candidates) == (State.INCONCLUSIVE, "E-59", [])


@pytest.mark.parametrize("bug", ["keeps-the-leader-of-an-older-term", "keeps-its-vote-for-a-newer-candidate"])
def test_voter_that_also_denies_votes_without_a_leader_is_not_excused(tmp_path: Path, bug: str) -> None:
    outcome = run_on_mutant(tmp_path, bug, "E-01")
    assert (outcome.state, outcome.waits_for) == (State.FAIL, "")
