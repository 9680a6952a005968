"""Tests that the suite tells failures of Casty's stricter rules from failures of Raft's safety properties."""

import shutil
import sys
from pathlib import Path

import pytest

from conformance._rules import RULES
from conformance.cases import load
from conformance.harness import setup
from conformance.harness.connection import field_range
from conformance.harness.env import CaseEnv
from conformance.outcome import ExpectationFailed, Outcome, State
from conformance.report.deviations import STRICTER_RULES
from conformance.report.results import results
from conformance.report.safety import PROPERTIES, find_deviations
from conformance.run_result import Exit, Run
from conformance.suite.runner import run_case
from conformance.trace.invariants import INVARIANTS
from conformance.wire.message import encode, message
from tests.conformance.findings import ended, findings, reports
from tests.conformance.nodes import ignore_lag, play, settings_for
from tests.conformance.script import Script
from tests.conformance.traces import formed
from tests.support import ROOT

CASES_THAT_ETCD_FAILS = [
    "E-28",
    "R-04",
    "R-11",
    "R-21",
    "R-32",
    "S-58",
    "E-43",
    "P-40",
    "R-51",
    "R-57",
    "R-59",
    "R-60",
    "S-59",
    "E-49",
    "R-38",
]


def deviating_rules(outcome: Outcome) -> list[str]:
    """Return the rules that `outcome` broke in ways that Raft allows, which reports list under Deviations."""
    return [rule for deviation in find_deviations([outcome]) for rule in deviation.rules]


def judge(script: Script, folder: Path) -> Outcome:
    """Run a conformance case that only replays the messages in `script`, and return its failed outcome."""

    async def run(env: CaseEnv) -> None:
        for record in script.records:
            env.trace.append(record)

    outcome = play(run, folder)
    assert outcome.state is State.FAIL
    return outcome


def test_stricter_rules_come_from_casty_and_belong_to_no_property() -> None:
    assert {RULES[rule].source for rule in STRICTER_RULES} == {"casty"}
    assert all(STRICTER_RULES.keys().isdisjoint(each.rules) for each in PROPERTIES)


@pytest.mark.parametrize("case", CASES_THAT_ETCD_FAILS)
def test_case_that_a_correct_raft_library_fails_breaks_no_property(case: str) -> None:
    outcome = ended(case, candidates=[*load()[case].rules], end=1, invariants=[*INVARIANTS])
    assert findings(outcome) == {}
    assert deviating_rules(outcome) == [*load()[case].rules]


def test_stricter_case_that_fails_during_setup_is_not_excused() -> None:
    outcome = ended("R-11", invariants=["W1"], setup_step=setup.ELECTION.name)
    assert findings(outcome) == {"election safety": "FAIL"}
    assert find_deviations([outcome]) == []


def test_all_reports_list_deviations(tmp_path: Path) -> None:
    outcomes = [ended("Z-01", rules=["VOTE-5"]), ended("S-04", candidates=["SNAP-5"], end=1)]
    reason = STRICTER_RULES["VOTE-5"]
    console, html = reports(tmp_path, *outcomes)
    assert f"Z-01 VOTE-5 (source: casty). {reason}" in " ".join(console.split("\nDeviations\n")[1].split())
    assert reason in html.split("<caption>Deviations")[1].split("</table>")[0]
    found = results(settings_for(["node"], tmp_path), Run(outcomes), Exit.FAILED, load(), 2)
    assert found["deviations"] == [{"case": "Z-01", "rules": ["VOTE-5"], "source": "casty", "reason": reason}]


def test_heartbeat_that_announces_a_lower_commit_index_is_a_deviation(tmp_path: Path) -> None:
    """[COMMIT-10] A heartbeat that lowers the commit index breaks only Casty's stricter protocol, not Raft.

    The heartbeats of etcd do so, as they announce no more than their receiver has acknowledged. In contrast,
    announcing the commit of an entry that is not on a majority violates state machine safety.
    """
    script = formed()
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n3", 1, (1, 1), [], commit=2)
    script.append("n1", "n3", 1, (1, 1), [], commit=1)
    outcome = judge(script, tmp_path)
    assert findings(outcome) == {}
    assert deviating_rules(outcome) == ["COMMIT-10"]

    script.append("n1", "n3", 1, (2, 1), [1], commit=3)
    outcome = judge(script, tmp_path)
    assert findings(outcome) == {"state machine safety": "FAIL"}
    assert deviating_rules(outcome) == []


@pytest.mark.parametrize(("match", "is_deviation"), [(9, True), (1, False)])
def test_early_commit_is_a_deviation_only_after_an_impossible_acknowledgment(
    match: int, is_deviation: bool, tmp_path: Path
) -> None:
    script = formed(3, "n2", "n3")
    script.ack(script.append("n1", "n2", 1, (1, 1), [1], commit=1), match=match)
    script.append("n1", "n2", 1, (2, 1), [1], commit=2)
    outcome = judge(script, tmp_path)
    assert findings(outcome) == ({} if is_deviation else {"state machine safety": "FAIL"})
    assert deviating_rules(outcome) == (["COMMIT-1"] if is_deviation else [])


def test_counting_a_non_members_acknowledgment_is_unsafe(tmp_path: Path) -> None:
    script = Script(4, scripted=("n2", "n3", "n4"))
    stranger = script.nodes.pop("n4")
    script.members = script.members[:3]
    script.form("n1")
    script.nodes["n4"] = stranger
    script.ack(script.append("n1", "n4", 1, (1, 1), [], commit=1), match=2)
    script.append("n1", "n2", 1, (1, 1), [1], commit=2)
    assert findings(judge(script, tmp_path)) == {"state machine safety": "FAIL"}


@pytest.mark.parametrize(
    ("kind", "fields", "rule", "expected"),
    [
        ("VOTE_RESPONSE", {"vote_granted": True}, "VOTE-3", {"election restriction": "FAIL"}),
        ("VOTE_RESPONSE", {"vote_granted": False}, "VOTE-3", {}),
        ("APPEND_ENTRIES_RES", {"success": True, "match_index": 2}, "APPEND-2", {"log matching": "FAIL"}),
        (
            "APPEND_ENTRIES_RES",
            {"success": False, "match_index": 0},
            "APPEND-2",
            {"log matching": "INCONCLUSIVE"},
        ),
    ],
)
def test_only_accepting_too_much_is_proof_of_unsafety(
    kind: str, fields: dict[str, object], rule: str, expected: dict[str, str], tmp_path: Path
) -> None:
    frame = encode(message(kind, "n1", term=2, request_term=2, seq=1, **fields))

    async def run(env: CaseEnv) -> None:
        raise ExpectationFailed("one", "other", frame=frame, end=1, rules=(rule,), is_safety_violation=True)

    assert findings(play(run, tmp_path)) == expected


@pytest.mark.parametrize(("field", "expected"), [("value", {"state machine safety": "FAIL"}), ("id", {})])
def test_false_answer_to_a_client_is_unsafe_but_a_repeated_one_is_not(
    field: str, expected: dict[str, str], tmp_path: Path
) -> None:
    frame = encode(message("ASK_RES", "", id=1, value={"ok": True}))
    start, end = field_range(frame, field)

    async def run(env: CaseEnv) -> None:
        raise ExpectationFailed(
            "one", "other", frame=frame, start=start, end=end, rules=("COMMIT-4",), is_safety_violation=True
        )

    assert findings(play(run, tmp_path)) == expected


@pytest.mark.parametrize("rule", ["COMMIT-1", "COMMIT-4"])
def test_timeout_is_no_proof_of_unsafety(rule: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_lag(monkeypatch)

    async def run(env: CaseEnv) -> None:
        raise ExpectationFailed("a commit", "nothing", seconds=1, rules=(rule,))

    assert findings(play(run, tmp_path)) == {"state machine safety": "INCONCLUSIVE"}


@pytest.mark.extended
@pytest.mark.processes
def test_voter_that_follows_figure_2_only_deviates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[VOTE-5] A follower that votes in a term whose leader it already knows fails E-36, but is not unsafe.

    Figure 2 of the Raft paper allows such a vote, so the report lists it as a deviation from Casty's protocol.
    """
    ignore_lag(monkeypatch)
    node = shutil.copytree(ROOT / "conformance" / "minimal", tmp_path / "node")
    source = (node / "raft.py").read_text(encoding="utf-8")
    check = "return self.leader in (None, candidate)"
    assert source.count(check) == 1
    (node / "raft.py").write_text(source.replace(check, "return True"), encoding="utf-8")
    command = [sys.executable, str(node / "node.py")]
    settings = settings_for(command, tmp_path / "out", caps=frozenset({"prevote", "checkquorum"}), scale=3)
    outcome = run_case(load()["E-36"], settings)
    assert outcome.state is State.FAIL
    assert findings(outcome) == {}
    assert deviating_rules(outcome) == ["VOTE-5"]
