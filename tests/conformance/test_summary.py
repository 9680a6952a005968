"""Tests of the safety properties in the summary, and of how failures during setup are reported."""

from __future__ import annotations

import asyncio
import io
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from conformance._rules import RULES
from conformance.cases import load
from conformance.harness import setup
from conformance.harness.env import CaseEnv
from conformance.outcome import ExpectationFailed, Outcome, SetupStep, State
from conformance.report.console import Console
from conformance.report.page import page
from conformance.report.results import results
from conformance.report.safety import NOT_TESTED, PROPERTIES, assess
from conformance.run_result import Exit, Run
from conformance.trace.invariants import INVARIANTS
from conformance.trace.record import Marked
from tests.conformance.nodes import ignore_lag, play, settings_for
from tests.conformance.pages import Outline


def ended(id: str, state: State = State.FAIL, **fields: Any) -> Outcome:
    return Outcome(id, state, 0.1, "5eed", **fields)


def reports(folder: Path, *outcomes: Outcome) -> tuple[str, str]:
    """Return the console output and the HTML report for these outcomes."""
    stream = io.StringIO()
    console = Console(load(), len(outcomes), verbose=False, stream=stream)
    for outcome in outcomes:
        console.show(outcome)
    console.end(outcomes, 1.0, "the verdict", [])
    found = results(settings_for(["node"], folder), Run([*outcomes]), Exit.FAILED, load(), len(outcomes))
    html = page(found, folder)
    outline = Outline(html)
    assert all(reference[1:] in outline.ids for reference in outline.references)
    return stream.getvalue(), html


def test_properties_and_steps_cite_existing_rules() -> None:
    checks = [check for each in PROPERTIES for check in (*each.rules, *each.invariants)]
    assert len(checks) == len(set(checks))
    assert set(checks) <= {*RULES, *INVARIANTS}
    steps = [each for each in vars(setup).values() if isinstance(each, SetupStep)]
    assert {rule for step in steps for rule in step.rules} <= RULES.keys()


@pytest.mark.parametrize(
    ("outcome", "verdicts"),
    [
        (ended("E-06", State.PASS), {"election restriction": "PASS"}),
        (ended("E-01", State.PASS), {}),  # it cites VOTE-3, but only tests liveness
        (ended("E-06", State.SKIP), {}),
        (ended("P-06", State.INCOMPLETE), {"persistence": "incomplete"}),
        (ended("P-06", State.HARNESS_ERROR), {"persistence": "incomplete"}),
        (ended("E-26", State.INCOMPLETE), {}),
        (ended("Z-02", State.INCOMPLETE), {"state machine safety": "incomplete", "persistence": "incomplete"}),
        (ended("E-06", State.INCONCLUSIVE, rules=["VOTE-3"]), {}),
        (ended("E-06", rules=["LAUNCH-4"]), {}),
        (ended("E-06", State.XFAIL, rules=["VOTE-3"]), {"election restriction": "FAIL"}),
        (ended("E-06", candidates=["VOTE-3"], end=1), {"election restriction": "FAIL"}),
        (ended("E-06", candidates=["VOTE-3"]), {"election restriction": "INCONCLUSIVE"}),
        (ended("E-05", candidates=["TERM-1", "VOTE-3"], end=1), {"election restriction": "INCONCLUSIVE"}),
        (ended("R-03", candidates=["APPEND-2"], end=1, setup_step=setup.LOG.name), {}),
        (ended("R-03", invariants=["W1"], setup_step=setup.ELECTION.name), {"election safety": "FAIL"}),
        (ended("F-01", invariants=["W2", "W4"]), {"election safety": "FAIL", "log matching": "FAIL"}),
        (
            ended("P-03", rules=["PERSIST-1", "APPEND-3"], invariant="W9", invariants=["W9"]),
            {"persistence": "FAIL", "log matching": "INCONCLUSIVE"},
        ),
    ],
)
def test_a_property_gets_only_the_verdict_that_was_proven(outcome: Outcome, verdicts: dict[str, str]) -> None:
    found = assess(load(), [outcome])
    assert {each.subject.name: each.verdict for each in found if each.verdict != NOT_TESTED} == verdicts


def test_the_summary_leads_with_the_properties_and_counts_each_case_once(tmp_path: Path) -> None:
    repeated = ended("E-06", rules=["VOTE-3"], repeat=1)
    console, html = reports(tmp_path, *(ended(id, State.PASS) for id in ("E-02", "E-06", "P-35")), repeated)
    assert console.split("\n\n")[1].splitlines() == [
        "Raft safety properties",
        "  election safety       PASS          1 case",
        "  election restriction  FAIL          2 cases, broken in E-06",
        "  log matching          not tested",
        "  state machine safety  not tested",
        "  persistence           not tested",
    ]
    assert html.index('2 cases, broken in <a href="#E-06">') < html.index("All cases")
    assert html.count("not tested") == 3


@pytest.mark.parametrize(
    ("other", "verdict"),
    [
        (ended("P-03", State.PASS), "incomplete"),
        (ended("P-03", candidates=["PERSIST-1"]), "INCONCLUSIVE"),
        (ended("P-03", rules=["PERSIST-1"]), "FAIL"),
    ],
)
def test_an_incomplete_case_outweighs_a_pass_but_not_a_failure(
    other: Outcome, verdict: str, tmp_path: Path
) -> None:
    console, html = reports(tmp_path, other, ended("P-06", State.INCOMPLETE, reason="strace is not installed"))
    assert re.search(rf"persistence +{verdict} ", console)
    assert re.search(rf'Figure 2\)\.</small>\s*</th>\s*<td><span class="pill \w+">{verdict}<', html)
    assert '<td>strace is not installed</td><td><a href="#P-06">' in html


def test_the_store_profile_claims_no_raft_property(tmp_path: Path) -> None:
    case = next(case for case in load().values() if case.profile == "store")
    for report in reports(tmp_path, ended(case.id, State.PASS)):
        assert "safety properties" not in report


def test_failures_in_one_setup_step_share_a_report(tmp_path: Path) -> None:
    outcomes = [ended(id, rules=["HELLO-2"], setup_step=setup.HANDSHAKE.name) for id in ("R-03", "E-06")]
    outcomes.append(ended("R-22", candidates=["ELECT-1"], setup_step=setup.ELECTION.name))
    console, html = reports(tmp_path, *outcomes)
    assert re.findall(r"FAIL in setup, while (.*)  seed.*\n  cases  (.*)", console) == [
        ("performing the handshake", "E-06 R-03"),
        ("getting the node elected", "R-22"),
    ]
    assert '2 cases: <a href="#E-06">E-06</a> <a href="#R-03">R-03</a>' in html
    assert " open>" not in html
    for report in (console, html):
        assert re.findall(r"spec/\w+\.md#([\w-]+)", report) == ["hello-2", "elect-1"]


@pytest.mark.parametrize("between", ["note", "kill", "end"])
def test_failure_is_attributed_to_setup_until_the_case_acts(between: str, tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        with env.setup.step(setup.LAUNCH):
            env.trace.append(Marked(0.0, "n1", "start", ""))
        if between == "end":
            env.setup.end()
        else:
            env.trace.append(Marked(0.0, "n1", between, ""))
        with env.setup.step(setup.RESTART), env.setup.step(setup.LOG):
            raise ExpectationFailed("success", "a refusal")

    outcome = play(run, tmp_path, load()["E-06"])
    if between == "note":
        assert (outcome.setup_step, outcome.candidates) == (setup.LOG.name, [*setup.LOG.rules])
    else:
        assert (outcome.setup_step, outcome.candidates) == ("", ["VOTE-3"])


def test_a_case_that_times_out_in_setup_names_the_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_lag(monkeypatch)

    async def run(env: CaseEnv) -> None:
        with env.setup.step(setup.ELECTION):
            await asyncio.Event().wait()

    outcome = play(run, tmp_path, replace(load()["E-06"], seconds=0.01))
    assert (outcome.setup_step, outcome.candidates) == (setup.ELECTION.name, [*setup.ELECTION.rules])
