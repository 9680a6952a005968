"""The conformance command line: settings, case selection, verdicts and exit statuses."""

import asyncio
import errno
import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from conformance.cases import load
from conformance.cli import main
from conformance.harness import process_reaper as reaper
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, HarnessError, Incomplete, Inconclusive, Outcome, Skip, State
from conformance.report.coverage import Coverage
from conformance.run_result import Exit, Run
from conformance.settings import Settings
from conformance.suite.run import lock_output, verdict
from conformance.suite.selection import SelectionError, select
from conformance.trace.invariants import INVARIANTS
from conformance.wire.message import message
from tests.conformance.nodes import ignore_lag, play

FULL = Settings(
    command=("node", "--id", "{node_id}"),
    impl="théirs/1",
    caps=frozenset({"tls", "introspect"}),
    seed="5eed",
    scale=2.5,
    keep=True,
    repeat=3,
    first_repeat=1,
    expected_failures={"E-01": "because"},
    reference=("other", "node"),
    preload=("asyncio", "theirs.raft"),
    selection=("E-*", "--layer", "disk"),
)
NO_CASES = Coverage([], {})


def outcomes(*states: State) -> list[Outcome]:
    return [Outcome(f"E-{at:02}", state, 0.1, "5eed") for at, state in enumerate(states, start=1)]


def test_settings_round_trip(tmp_path: Path) -> None:
    FULL.write(tmp_path / "settings.json")
    assert Settings.read(tmp_path / "settings.json") == FULL


def test_unknown_settings_from_a_later_suite_are_ignored() -> None:
    assert Settings.from_dict(FULL.as_dict() | {"mood": "good"}) == FULL


def test_an_outcome_round_trips() -> None:
    outcome = Outcome("E-01", State.XFAIL, 0.5, "5eed/E-01/0", 2, "a", "b", "c", "d", "e", 7, 9, 1, 2, "f")
    outcome.notes.append("g")
    assert Outcome.from_dict(json.loads(json.dumps(outcome.as_dict()))) == outcome


@pytest.mark.parametrize(
    ("states", "strict", "status"),
    [
        ([State.PASS, State.SKIP], False, Exit.CONFORMS),
        ([State.PASS, State.XFAIL], True, Exit.CONFORMS),
        ([State.PASS, State.NONSTRICT], False, Exit.CONFORMS),
        ([State.PASS, State.NONSTRICT], True, Exit.FAILED),
        ([State.PASS, State.FAIL], False, Exit.FAILED),
        ([State.PASS, State.XPASS], False, Exit.FAILED),
        ([State.PASS, State.INCONCLUSIVE], False, Exit.INCONCLUSIVE),
        ([State.SKIP, State.UNSUPPORTED], False, Exit.INCONCLUSIVE),
        ([State.PASS, State.INCOMPLETE], False, Exit.INCONCLUSIVE),
        ([State.FAIL, State.INCOMPLETE], False, Exit.FAILED),
        ([State.FAIL, State.INCONCLUSIVE], False, Exit.FAILED),
        ([State.FAIL, State.HARNESS_ERROR], False, Exit.HARNESS_ERROR),
        ([State.PASS], False, Exit.HARNESS_ERROR),  # Two cases were selected, and one never finished.
    ],
)
def test_exit_status_reflects_the_worst_case_outcome(states: list[State], strict: bool, status: Exit) -> None:
    run = Run(outcomes(*states))
    assert run.status(max(2, len(states)), strict=strict) is status


@pytest.mark.parametrize("state", [State.SKIP, State.UNSUPPORTED])
def test_skipped_case_is_reported_unless_expected(state: State) -> None:
    run = Run(
        [Outcome("E-01", State.PASS, 0.1, "s"), Outcome("E-02", state, 0.1, "s", reason="it does not apply")]
    )
    assert (run.status(2, strict=True) is Exit.CONFORMS) == (state is State.SKIP)
    assert run.status(2, strict=True, forbids_skips=True, expected_skips={"E-02"}) is Exit.CONFORMS
    assert run.status(2, strict=True, forbids_skips=True, expected_skips={"E-01"}) is Exit.INCONCLUSIVE
    assert [each.case for each in run.unexpected_skips({"E-01"})] == ["E-02"]
    told = verdict("node", run, Exit.INCONCLUSIVE, NO_CASES, "the level core")
    assert told == f"no failure was found, but some cases have no result: {state} E-02"


def test_a_run_in_which_no_case_applies_explains_its_exit_status() -> None:
    run = Run(outcomes(State.SKIP, State.SKIP))
    told = verdict("node", run, run.status(2, strict=False), NO_CASES, "the level core")
    assert told == "none of the selected cases applies to node; the exit status is 2 because no case ran"


def test_a_case_that_cannot_observe_the_node_makes_the_run_inconclusive() -> None:
    run = Run(outcomes(State.PASS, State.SKIP, State.UNSUPPORTED))
    assert run.status(3, strict=False) is Exit.INCONCLUSIVE
    assert run.status(3, strict=False, expected_skips={"E-03"}) is Exit.CONFORMS


def test_verdict_says_whether_the_level_passed_in_full() -> None:
    run = Run(outcomes(State.PASS))
    whole = verdict("x/1", run, Exit.CONFORMS, Coverage(["E-01", "E-02"], {}), "the level raft")
    assert whole == "x/1 conforms to the level raft: all 2 cases passed"
    part = verdict("x/1", run, Exit.CONFORMS, Coverage(["E-01"], {"E-02": "not run"}), "the level raft")
    assert part == "the result of x/1 for the level raft is partial (1 of 2): 1 not run"


@pytest.mark.parametrize(("partial", "status"), [(True, Exit.CONFORMS), (False, Exit.INCONCLUSIVE)])
def test_baseline_allows_an_incomplete_run_only_if_some_case_ran(partial: bool, status: Exit) -> None:
    run = Run([Outcome("Z-01", State.INCOMPLETE, 0.1, "s", partial=partial)])
    assert run.status(1, strict=False, expected_skips={"Z-01"}) is status
    assert run.status(1, strict=False, expected_skips={"Z-02"}) is Exit.INCONCLUSIVE


def test_suite_errors_and_interrupts_take_precedence_over_case_results() -> None:
    run = Run(outcomes(State.FAIL), trouble=["a worker crashed"])
    assert run.status(1, strict=False) is Exit.HARNESS_ERROR
    run.interrupted = True
    assert run.status(1, strict=False) is Exit.INTERRUPTED


def test_verdict_lists_the_cases_that_decided_it() -> None:
    run = Run(outcomes(State.PASS, State.FAIL, State.XPASS))
    assert (
        verdict("x/1", run, Exit.FAILED, NO_CASES, "the level core")
        == "x/1 does not conform: FAIL E-02, XPASS E-03"
    )
    better = Run(outcomes(State.PASS, State.XPASS, State.XFAIL))
    assert verdict("x/1", better, Exit.FAILED, NO_CASES, "the level core").startswith(
        "x/1 does better than the baseline"
    )
    many = Run(outcomes(*[State.FAIL] * 12))
    assert verdict("x/1", many, Exit.FAILED, NO_CASES, "the level core").endswith("E-09 E-10 and 2 more")
    undecided = Run(outcomes(State.INCONCLUSIVE))
    assert verdict("x/1", undecided, Exit.INCONCLUSIVE, NO_CASES, "the level core").endswith(
        "INCONCLUSIVE E-01"
    )
    assert "no result about the node" in verdict("x/1", undecided, Exit.INTERRUPTED, NO_CASES, "the level core")


@pytest.mark.parametrize(
    ("error", "state", "reason"),
    [
        (None, State.PASS, ""),
        (ExpectationFailed("yes", "no"), State.FAIL, ""),
        (Skip("optional"), State.SKIP, "optional"),
        (Incomplete("no disk"), State.INCOMPLETE, "no disk"),
        (Inconclusive("10 s"), State.INCONCLUSIVE, "10 s"),
        (HarnessError("no pipe"), State.HARNESS_ERROR, "no pipe"),
        (ZeroDivisionError("1/0"), State.HARNESS_ERROR, "ZeroDivisionError: 1/0 (test_front.py:"),
        (
            ExceptionGroup("", [KeyError(), ExceptionGroup("", [ExpectationFailed("yes", "no")])]),
            State.FAIL,
            "",
        ),
        (ExceptionGroup("", [Skip("optional"), KeyError(7)]), State.HARNESS_ERROR, "KeyError: 7"),
        (ExceptionGroup("", [Inconclusive("10 s")]), State.INCONCLUSIVE, "10 s"),
    ],
)
def test_case_state_reflects_how_the_run_ended(
    tmp_path: Path, error: Exception | None, state: State, reason: str
) -> None:
    async def run(_: CaseEnv) -> None:
        if error is not None:
            raise error

    outcome = play(run, tmp_path)
    assert (outcome.state, outcome.reason.startswith(reason)) == (state, True)
    assert bool(outcome.artifacts) == (tmp_path / "cases" / "E-01").exists() == state.has_evidence


def test_an_error_in_the_suite_while_it_handles_a_frame_is_not_blamed_on_the_node(tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        node = env.peer("n1")
        connection = await env.peer("n2").dial(await node.listen(), "n1", lane="actor")
        has_failed = asyncio.Event()

        def fail(_: Received) -> bool:
            has_failed.set()
            raise KeyError(7)

        connection.on_received = fail
        node.connections[0].send(message("ASK_RES", "", id=1, value=None))
        await has_failed.wait()
        await connection.receive("ASK_RES", seconds=0.01)

    outcome = play(run, tmp_path)
    assert outcome.state is State.HARNESS_ERROR
    assert outcome.reason.startswith("KeyError: 7")


def test_a_case_that_does_not_end_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_lag(monkeypatch)

    async def run(_: CaseEnv) -> None:
        await asyncio.Event().wait()

    outcome = play(run, tmp_path, replace(load()["E-01"], seconds=0.1))
    assert (outcome.state, outcome.got) == (State.FAIL, "a timeout")


def test_case_state_depends_on_expected_failures_and_conformance_level(tmp_path: Path) -> None:
    async def fail(_: CaseEnv) -> None:
        raise ExpectationFailed("yes", "no")

    async def succeed(_: CaseEnv) -> None: ...

    strict = replace(load()["E-01"], level=Level.STRICT)
    baseline = {"E-01": "issue 7"}
    assert play(fail, tmp_path, strict).state is State.NONSTRICT
    known = play(fail, tmp_path, expected_failures=baseline)
    assert (known.state, known.reason) == (State.XFAIL, "issue 7")
    fixed = play(succeed, tmp_path, expected_failures=baseline)
    assert (fixed.state, fixed.reason) == (State.XPASS, "the baseline expects this case to fail: issue 7")


def test_cases_for_undeclared_features_are_not_run(tmp_path: Path) -> None:
    async def run(_: CaseEnv) -> None:
        raise AssertionError

    outcome = play(run, tmp_path, replace(load()["E-01"], capabilities=frozenset({"tls"})))
    assert (outcome.state, outcome.reason) == (State.SKIP, "not declared: tls")


def test_a_passing_case_leaves_its_folder_only_when_asked_to(tmp_path: Path) -> None:
    async def run(_: CaseEnv) -> None: ...

    assert play(run, tmp_path).artifacts == ""
    kept = play(run, tmp_path, keep=True, repeat=2).artifacts
    assert kept == str(tmp_path / "cases" / "E-01.0")


@pytest.mark.parametrize(
    ("patterns", "wanted"),
    [
        (["E-01"], {"E-01"}),
        (["E-0[12]", "R-03"], {"E-01", "E-02", "R-03"}),
        (["VOTE-2"], {case.id for case in load().values() if "VOTE-2" in case.rules}),
        (["election"], {case.id for case in load().values() if case.group == "election"}),
    ],
)
def test_cases_are_selected_by_id_pattern_rule_and_group(patterns: list[str], wanted: set[str]) -> None:
    found = {case.id for case in select(load().values(), patterns, nightly=True)}
    assert found == wanted


def test_levels_layers_and_nightly_cases_are_left_out() -> None:
    cases = load().values()
    assert {case.level for case in select(cases, level=Level.CORE)} <= {Level.RAFT, Level.CORE}
    assert {case.layer.value for case in select(cases, layers=["disk"])} == {"disk"}
    assert not [case.id for case in select(cases) if "nightly" in case.tags]
    nightly = [case.id for case in cases if "nightly" in case.tags]
    assert [case.id for case in select(cases, nightly[:1])] == nightly[:1]


@pytest.mark.parametrize(
    ("patterns", "layers", "said"),
    [
        (["E-99"], [], "'E-99' matches no case"),
        (["elections"], [], "election,"),
        (["E-01"], ["disk"], "no cases selected: no matching case has this layer"),
        (["nightly"], [], "C-19 .*only run with --nightly"),
    ],
)
def test_selection_that_matches_no_case_is_refused(patterns: list[str], layers: list[str], said: str) -> None:
    with pytest.raises(SelectionError, match=said):
        select(load().values(), patterns, layers=layers)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["run", "E-01"], "no command; use conformance run"),
        (["run", "E-99", "--", "true"], "'E-99' matches no case"),
        (["run", "E-01", "--layer", "disk", "--", "true"], "no cases selected: "),
        (["run", "--workers", "0", "--", "true"], "'0' is not a whole number from 1 to 100000"),
        (["run", "--repeat", "few", "--", "true"], "'few' is not a whole number"),
        (["run", "--scale", "-1", "--", "true"], "'-1' is not a number above 0"),
        (["run", "--fast", "--", "true"], "unrecognized arguments: --fast"),
        (["run", "--expect", "not-there.toml", "--", "true"], "--expect not-there.toml: "),
        (["replay", "not-there"], f"not-there: {os.strerror(errno.ENOENT)}; pass the artifact directory"),
        (["explain", "E-99"], "'E-99' is not a case, rule or invariant"),
        (["compare", "not-there"], f"not-there: {os.strerror(errno.ENOENT)}"),
        (["run", "E-01", "--out", __file__, "--", "true"], "test_front.py is not a directory"),
        (["replay", "not-there", "--out", __file__ + "/below"], "test_front.py is not a directory"),
        (["list", "E-99"], "'E-99' matches no case"),
        ([], "the following arguments are required"),
    ],
)
def test_invalid_command_line_exits_with_status_64(
    arguments: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as stop:
        main(arguments)
    assert stop.value.code == 64
    assert said in capsys.readouterr().err


@pytest.mark.extended
def test_a_run_refuses_an_output_directory_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    node = [sys.executable, "-m", "casty", "node"]
    with lock_output(tmp_path), pytest.raises(SystemExit) as stop:
        main(["run", "E-01", "--preload", "", "--out", str(tmp_path), "--", *node])
    assert stop.value.code == 64
    assert "another run is using" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("table", ["xfail", "skip"])
def test_a_baseline_names_cases_that_exist(
    table: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "baseline.toml").write_text(f'[{table}]\nE-99 = "never"\n')
    with pytest.raises(SystemExit, match="64"):
        main(["run", "--expect", str(tmp_path / "baseline.toml"), "--", "true"])
    assert "no such case: E-99" in capsys.readouterr().err


def test_internal_error_exits_with_the_harness_error_status(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("conformance.cli.load", lambda: 1 // 0)
    assert main(["list"]) == Exit.HARNESS_ERROR
    assert "internal error: ZeroDivisionError" in capsys.readouterr().err


def test_cases_and_rules_are_listed_and_explained(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "E-01"]) == 0
    assert capsys.readouterr().out.startswith("E-01   A voter grants its vote to the first candidate")
    assert main(["explain", "E-06"]) == 0
    said = capsys.readouterr().out
    assert "VOTE-3 (MUST, spec/raft.md#vote-3" in said and "  given  n1" in said
    assert main(["explain", "vote-3"]) == 0
    assert "    E-06   " in capsys.readouterr().out
    assert list(INVARIANTS) == [f"W{number}" for number in range(1, 13)]
    assert main(["explain", "W2"]) == 0
    said = capsys.readouterr().out
    assert "two votes of one server in one term" in said
    assert "VOTE-2 (MUST" in said and "FORM-4 (MUST" in said


def test_the_reaper_finds_marked_processes() -> None:
    watch = reaper.ProcessReaper.start()
    assert list(reaper.marked(watch.mark)) == []
    assert watch.dismiss() == []
