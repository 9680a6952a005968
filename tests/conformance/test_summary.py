"""Tests of the safety properties in the summary, and of how failures during setup are reported."""

import asyncio
import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from conformance._rules import RULES
from conformance.cases import load
from conformance.harness import setup
from conformance.harness.env import CaseEnv
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, Outcome, SetupStep, State
from conformance.report.compare import table
from conformance.report.results import badge, read_results
from conformance.report.safety import PROPERTIES
from conformance.run_result import Exit
from conformance.suite.selection import select
from conformance.trace.invariants import INVARIANTS
from conformance.trace.record import Marked
from tests.conformance.findings import ended, findings, graded, reports
from tests.conformance.nodes import ignore_lag, play

SHOULD_CASE = next(id for id, case in load().items() if case.level is Level.STRICT and not case.capabilities)


def all_passed(profile: str = "protocol", level: Level = Level.STRICT, **states: State) -> list[Outcome]:
    """Return an outcome for each case of a level. It is PASS, unless `states` has another, as in `E_06=...`."""
    cases = select(load().values(), level=level, profile=profile)
    return [
        ended(case.id, states.get(case.id.replace("-", "_"), State.PASS), answered_reads=1) for case in cases
    ]


def test_properties_and_steps_cite_existing_rules() -> None:
    checks = [check for each in PROPERTIES for check in (*each.rules, *each.invariants)]
    assert len(checks) == len(set(checks))
    assert set(checks) <= {*RULES, *INVARIANTS}
    steps = [each for each in vars(setup).values() if isinstance(each, SetupStep)]
    assert {rule for step in steps for rule in step.rules} <= RULES.keys()


@pytest.mark.parametrize(
    ("outcome", "verdicts"),
    [
        (ended(SHOULD_CASE, State.NONSTRICT, candidates=["ELECT-5", "VOTE-3"], end=1), {}),
        (ended(SHOULD_CASE, State.NONSTRICT, rules=["VOTE-3"]), {"election restriction": "FAIL"}),
        (ended("E-06", State.INCONCLUSIVE, rules=["VOTE-3"]), {}),
        (ended("E-06", rules=["LAUNCH-4"]), {}),
        (ended("E-06", State.XFAIL, rules=["VOTE-3"]), {"election restriction": "FAIL"}),
        (ended("E-06", candidates=["VOTE-3"], end=1), {"election restriction": "FAIL"}),
        (ended("E-06", candidates=["VOTE-3"]), {"election restriction": "INCONCLUSIVE"}),
        (ended("E-05", candidates=["TERM-1", "VOTE-3"], end=1), {"election restriction": "INCONCLUSIVE"}),
        (ended("R-03", candidates=["APPEND-2"], end=1, setup_step=setup.LOG.name), {}),
        (ended("R-03", invariants=["W1"], setup_step=setup.ELECTION.name), {"election safety": "FAIL"}),
        (
            ended("J-80", rules=["COMMIT-1", "MEMBERS-3"]),
            {"state machine safety": "FAIL", "election safety": "INCONCLUSIVE"},
        ),
        (ended("S-04", candidates=["SNAP-5"], end=1), {"persistence": "INCONCLUSIVE"}),
        (
            ended("Z-01", rules=["SNAP-2"], got="wrong state after a snapshot: 00"),
            {"state machine safety": "FAIL"},
        ),
        (
            ended("Z-08", rules=["MEMBERS-3"], got="served a read without a quorum: ok"),
            {"election safety": "INCONCLUSIVE", "state machine safety": "FAIL"},
        ),
        (ended("Z-01", rules=["SNAP-2"], got="installed=false"), {"state machine safety": "INCONCLUSIVE"}),
        (ended("Z-01", rules=["SNAP-5"], got="(4, 1)"), {"persistence": "FAIL"}),
        (ended("F-01", invariants=["W2", "W4"]), {"election safety": "FAIL", "log matching": "FAIL"}),
        (
            ended("P-03", rules=["PERSIST-1", "APPEND-3"], invariant="W9", invariants=["W9"]),
            {"persistence": "FAIL", "log matching": "INCONCLUSIVE"},
        ),
    ],
)
def test_a_property_gets_only_the_verdict_that_was_proven(outcome: Outcome, verdicts: dict[str, str]) -> None:
    assert findings(outcome) == verdicts


@pytest.mark.parametrize(
    ("profile", "level", "name"),
    [
        *(("protocol", level, level.value) for level in Level),
        ("store", Level.STRICT, "store"),
        ("library", Level.STRICT, "library"),
    ],
)
def test_only_a_run_of_all_cases_is_green(profile: str, level: Level, name: str) -> None:
    outcomes = all_passed(profile, level)
    whole = graded(outcomes, level=level)
    required = whole["required"]
    assert whole["verdict"] == "conforms"
    assert {each["verdict"] for each in whole["safety"]} <= {"PASS"}
    assert badge(whole)["label"] == f"casty conformance: {name}"
    message = f"{required} of {required} (without {', '.join(whole['undeclared'])})"
    assert (badge(whole)["message"], badge(whole)["color"]) == (message, "brightgreen")
    assert {"snapshot", "members"} <= set(whole["undeclared"]) or profile != "protocol"
    declared = graded(outcomes, level=level, caps=frozenset(whole["undeclared"]))
    assert declared["undeclared"] == []

    part = graded([each for each in outcomes if each.case != whole["passed"][0]], level=level)
    assert (part["verdict"], part["missing"]) == ("partial", {whole["passed"][0]: "not run"})
    assert (badge(part)["message"], badge(part)["color"]) == (
        f"partial ({required - 1} of {required})",
        "yellow",
    )


@pytest.mark.parametrize(
    ("profile", "settings", "is_shortened"),
    [
        ("protocol", {"model_seconds": 59}, True),
        ("protocol", {"model_seconds": 600}, False),
        ("protocol", {"model_plan": "{}"}, True),
        ("library", {"trials": 749}, True),
        ("library", {"trials": 750}, False),
        ("library", {"model_plan": "{}"}, True),
        ("store", {"mixed_seconds": 59}, True),
        ("store", {"mixed_schedule": "kill n1"}, True),
    ],
)
def test_a_shortened_search_is_partial(profile: str, settings: dict[str, Any], is_shortened: bool) -> None:
    found = graded(all_passed(profile), **settings)
    assert set(found["missing"].values()) == ({"shortened"} if is_shortened else set())
    assert found["verdict"] == ("partial" if is_shortened else "conforms")
    assert {each["verdict"] for each in found["safety"]} <= {"partial" if is_shortened else "PASS"}


@pytest.mark.extended
@pytest.mark.parametrize(
    "state", [State.UNSUPPORTED, State.INCOMPLETE, State.INCONCLUSIVE, State.HARNESS_ERROR, State.XFAIL]
)
def test_a_case_that_did_not_pass_leaves_its_property_partial(state: State, tmp_path: Path) -> None:
    outcomes = [*all_passed(), ended("P-06", state, repeat=1)]
    found = graded(outcomes)
    assert [each["verdict"] for each in found["safety"]] == [*["PASS"] * 4, "partial"]
    assert badge(found)["color"] == "yellow"
    required = found["safety"][-1]["required"]
    console, html = reports(tmp_path, *outcomes)
    for report in (console, html):
        assert f"partial ({required - 1} of {required})" in report
    assert f"1 {state} (P-06)" in console
    assert f'1 {state} (<a href="#P-06">P-06</a>)' in html


@pytest.mark.extended
def test_cases_that_do_not_apply_are_listed_and_not_counted(tmp_path: Path) -> None:
    outcomes = all_passed(level=Level.CORE, E_26=State.SKIP, E_52=State.SKIP)
    found = graded(outcomes, level=Level.CORE)
    assert found["verdict"] == "conforms"
    assert found["required"] == graded(all_passed(level=Level.CORE), level=Level.CORE)["required"] - 2
    console, html = reports(tmp_path, *outcomes, status=Exit.CONFORMS, level=Level.CORE)
    assert "not applicable (E-26 E-52)" in console
    assert re.search(r'>not applicable<.*<a href="#E-26">E-26</a> <a href="#E-52">', html, re.DOTALL)


@pytest.mark.parametrize(
    ("id", "settings", "is_required"),
    [
        ("C-32", {"caps": load()["C-32"].capabilities}, False),
        ("C-32", {"caps": load()["C-32"].capabilities, "reference": ("other",)}, True),
        ("C-32", {"reference": ("other",)}, False),
        ("E-27", {"level": Level.RAFT}, False),
        ("E-27", {"level": Level.CORE}, True),
    ],
)
def test_a_case_is_required_if_its_needs_are_met(id: str, settings: dict[str, Any], is_required: bool) -> None:
    assert (id in graded([ended("E-01", State.PASS)], **settings)["missing"]) is is_required


def test_a_broken_should_rule_makes_the_run_partial_but_no_property() -> None:
    found = graded([*all_passed(), ended(SHOULD_CASE, State.NONSTRICT, candidates=["VOTE-3"], repeat=1)])
    assert (found["verdict"], found["missing"]) == ("partial", {SHOULD_CASE: "NONSTRICT"})
    assert {each["verdict"] for each in found["safety"]} == {"PASS"}


@pytest.mark.parametrize(("state", "verdict"), [(State.PASS, "conforms"), (State.XFAIL, "partial")])
def test_a_nightly_case_counts_only_if_it_fails(state: State, verdict: str) -> None:
    nightly = next(case.id for case in load().values() if "nightly" in case.tags)
    found = graded([*all_passed(), ended(nightly, state)])
    assert (found["verdict"], found["passed"]) == (verdict, graded(all_passed())["passed"])


def test_results_of_an_earlier_suite_are_graded_again(tmp_path: Path) -> None:
    new = graded([ended("E-06", State.PASS)], level=Level.CORE, selection=("E-06", "--level", "core"))
    old = {name: new[name] for name in new.keys() - {"profile", "level", "required", "passed", "missing"}}
    old |= {"verdict": "conforms", "safety": [{"name": "election restriction", "verdict": "PASS"}]}
    (tmp_path / "results.json").write_text(json.dumps(old))
    assert read_results(tmp_path) == new
    assert re.search(r"election restriction +partial \(1 of \d+\)", table([read_results(tmp_path)]))


def test_the_summary_leads_with_the_properties_and_counts_each_case_once(tmp_path: Path) -> None:
    outcomes = [ended(id, State.PASS) for id in ("E-01", "E-02", "E-02", "E-06", "P-35")]
    console, html = reports(tmp_path, *outcomes, ended("E-06", rules=["VOTE-3"], repeat=1))
    required = graded(outcomes)["safety"][0]["required"]
    assert [re.split("  +", line.strip()) for line in console.split("\n\n")[1].splitlines()] == [
        ["Raft safety properties"],
        ["election safety", f"partial (1 of {required})", f"{required - 1} not run"],
        ["election restriction", "FAIL", "broken in E-06"],
        ["log matching", "not tested"],
        ["state machine safety", "not tested"],
        ["persistence", "not tested"],
    ]
    assert html.index('broken in <a href="#E-06">') < html.index("All cases")
    assert html.count("not tested") == 3


@pytest.mark.parametrize(
    ("other", "verdict"),
    [
        (ended("P-03", State.PASS), "partial"),
        (ended("P-03", candidates=["PERSIST-1"]), "INCONCLUSIVE"),
        (ended("P-03", rules=["PERSIST-1"]), "FAIL"),
    ],
)
def test_an_incomplete_case_outweighs_a_pass_but_not_a_failure(
    other: Outcome, verdict: str, tmp_path: Path
) -> None:
    console, html = reports(tmp_path, other, ended("P-06", State.INCOMPLETE, reason="strace is not installed"))
    assert re.search(rf"persistence +{verdict} ", console)
    assert re.search(rf'Figure 2\)\.</small>\s*</th>\s*<td><span class="pill \w+">{verdict}', html)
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


def test_a_shortened_search_counts_as_passed_but_not_in_full() -> None:
    assert (
        badge(graded(all_passed("library", Level.STRICT), trials=20))["message"]
        == "partial (5 of 5, shortened)"
    )
