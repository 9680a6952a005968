"""Every case reaches a verdict in bounded time and space, and blames the right rule."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from conformance import artifacts
from conformance.cases import load
from conformance.harness.connection import Inbox
from conformance.harness.env import CaseEnv
from conformance.model.plan import Plan
from conformance.outcome import ExpectationFailed, Incomplete, Skip, State, blaming
from conformance.suite import watchdog
from conformance.suite.runner import missing_prerequisites
from conformance.trace.excerpt import folded
from conformance.trace.record import Record
from conformance.wire.message import encode, message
from tests.conformance.nodes import conformance_run, fake_node, play, settings_for
from tests.conformance.traces import formed


def conflict(code: str = "COMMITTED_CONFLICT") -> list[Record]:
    """Return the trace of a cluster in which a follower sends its leader an ERROR frame with this code."""
    script = formed()
    script.frame("n2", "n1", encode(message("ERROR", "", code=code, rule="APPEND-6", text="entry 1 differs")))
    return [*script.records]


def test_a_broken_invariant_ends_the_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "GRACE_SECONDS", 0.0)

    async def run(env: CaseEnv) -> None:
        for record in conflict():
            env.trace.append(record)
        await asyncio.Event().wait()

    outcome = play(run, tmp_path)
    assert outcome.state is State.FAIL
    assert outcome.got.startswith("n2 sent COMMITTED_CONFLICT to n1")


@pytest.mark.parametrize(("stalls", "is_late"), [([70], False), ([90], True), ([45, 45], True)])
def test_stall_during_timed_steps_makes_the_case_inconclusive(
    stalls: list[int], is_late: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0
    monkeypatch.setattr("conformance.harness.lag.monotonic", lambda: now)
    monkeypatch.setattr("conformance.harness.lag.TICK_SECONDS", 0)

    async def run(env: CaseEnv) -> None:
        nonlocal now
        async with env.in_time(100):
            for seconds in [0, *stalls, 0]:
                await asyncio.sleep(0)
                now += seconds

    outcome = play(run, tmp_path)
    assert outcome.state is (State.INCONCLUSIVE if is_late else State.PASS)
    assert bool(outcome.reruns) is is_late


@pytest.fixture
def without_strace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the suite believe that this machine has every prerequisite except strace."""

    def missing(tools: frozenset[str]) -> str:
        return "no strace" if "strace" in tools else ""

    monkeypatch.setattr("conformance.suite.runner.missing", missing)
    monkeypatch.setattr("conformance.model.search.missing", missing)


@pytest.mark.usefixtures("without_strace")
@pytest.mark.parametrize("id", ["C-20", *(id for id, case in load().items() if case.group == "model")])
def test_a_case_without_some_of_its_faults_can_fail_but_not_pass(id: str, tmp_path: Path) -> None:
    async def find_nothing(env: CaseEnv) -> None:
        pass

    async def find_a_bug(env: CaseEnv) -> None:
        raise ExpectationFailed("yes", "no", is_safety_violation=True)

    caps = load()[id].capabilities
    outcome = play(find_nothing, tmp_path, load()[id], caps=caps, expected_failures={id: "it never syncs"})
    assert (outcome.state, outcome.has_run) == (State.INCOMPLETE, True)
    assert outcome.reason == "some faults were not injected: no strace"
    assert play(find_a_bug, tmp_path, load()[id], caps=caps).state is State.FAIL


@pytest.mark.usefixtures("without_strace")
def test_a_saved_trial_needs_strace_only_if_it_was_traced(tmp_path: Path) -> None:
    async def find_nothing(env: CaseEnv) -> None:
        pass

    case = load()["Z-01"]
    plain = play(find_nothing, tmp_path, case, model_plan=Plan(seed=1, peers=2).to_json())
    traced = play(case.run, tmp_path, case, model_plan=Plan(seed=1, peers=2, is_traced=True).to_json())
    assert (plain.state, traced.state, traced.reason) == (State.PASS, State.INCOMPLETE, "no strace")


@pytest.mark.usefixtures("without_strace")
def test_prerequisites_are_requested_only_for_cases_that_apply(tmp_path: Path) -> None:
    cases = [load()[id] for id in ("E-01", "P-06", "P-73", "Z-01")]  # P-73 needs the capability `snapshot`.
    assert missing_prerequisites(cases, settings_for(["node"], tmp_path)) == {"no strace": ["P-06", "Z-01"]}


@pytest.mark.parametrize("error", [Incomplete("no strace"), Skip("optional"), KeyError("value")], ids=repr)
def test_a_broken_invariant_fails_a_case_that_could_not_be_completed(error: Exception, tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        for record in conflict():
            env.trace.append(record)
        raise error

    assert play(run, tmp_path).state is State.FAIL


def test_two_leaders_error_frame_alone_does_not_fail_the_case(tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        for record in conflict("TWO_LEADERS"):
            env.trace.append(record)

    assert play(run, tmp_path).state is State.PASS


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["RECORDS_PER_SECOND", "FRAME_BYTES_MAX"])
def test_flood_stops_the_case_without_filling_the_disk(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, limit, 100)
    monkeypatch.setattr(artifacts, "TRACE_BYTES_MAX", 4000)
    last = conflict("BAD_PAYLOAD")[-1]

    async def run(env: CaseEnv) -> None:
        while True:
            for _ in range(100):
                env.trace.append(last)
            await asyncio.sleep(0)

    outcome = play(run, tmp_path)
    assert (outcome.state, outcome.reason[:26]) == (State.INCONCLUSIVE, "the case was aborted after")
    assert all(file.stat().st_size < 8000 for file in Path(outcome.artifacts).glob("wire.*"))
    assert "reached its size limit" in repr([*artifacts.records(Path(outcome.artifacts))][-1])


def test_a_trace_that_is_not_checked_in_time_is_not_a_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "CHECK_SECONDS", 0.0)

    async def run(env: CaseEnv) -> None:
        env.note("not checked")

    outcome = play(run, tmp_path)
    assert (outcome.state, "were not checked" in outcome.reason) == (State.INCONCLUSIVE, True)


def test_a_long_log_loses_its_middle_while_the_node_writes(tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        log = env.node(env.launch()).folder / "stderr.txt"
        log.parent.mkdir(parents=True)
        with log.open("ab", buffering=0) as file:
            file.write(b"first\n" + b"x" * watchdog.LOG_BYTES_MAX)
            while log.stat().st_size > watchdog.LOG_BYTES_MAX:
                await asyncio.sleep(0)
            file.write(b"last\n")
        raise ExpectationFailed("yes", "no")

    kept = (Path(play(run, tmp_path).artifacts) / "nodes" / "n1" / "stderr.txt").read_bytes()
    assert (kept[:7], kept[-6:], len(kept) < 3 * watchdog.LOG_END_BYTES) == (b"first\nx", b"xlast\n", True)


async def shared_step() -> None:
    """Fail inside the harness with a message that cites PREVOTE-1."""
    inbox = Inbox("a connection", 1.0)
    inbox.end("was closed")
    await inbox.receive("VOTE_REQUEST", where=bool, that="follows the pre-votes (PREVOTE-1)")


async def own_check() -> None:
    raise ExpectationFailed("a denial (PREVOTE-2)", "a grant")


async def reworded_step() -> None:
    try:
        await shared_step()
    except ExpectationFailed as failure:
        raise ExpectationFailed(f"{failure.expected}, after a restart", failure.got) from None


async def step_with_a_rule() -> None:
    with blaming("VOTE-3"):
        await shared_step()


@pytest.mark.parametrize(
    ("id", "error", "step", "state", "rules", "candidates"),
    [
        ("J-02", None, shared_step, State.FAIL, "", "MEMBERS-2 APPEND-3 PREVOTE-1"),
        ("J-02", "BAD_PAYLOAD", shared_step, State.FAIL, "", "MEMBERS-2 APPEND-3 PREVOTE-1"),
        ("J-02", "BAD_PAYLOAD", reworded_step, State.FAIL, "", "MEMBERS-2 APPEND-3 PREVOTE-1"),
        ("J-02", "BAD_PAYLOAD", own_check, State.FAIL, "PREVOTE-2", ""),
        ("J-02", "BAD_PAYLOAD", step_with_a_rule, State.FAIL, "VOTE-3", ""),
        ("D-80", None, shared_step, State.NONSTRICT, "", "PEER-18 PREVOTE-1"),
        ("D-80", "COMMITTED_CONFLICT", shared_step, State.FAIL, "VOTE-3 COMMIT-1", "PEER-18 PREVOTE-1"),
    ],
)
def test_failure_cites_the_rules_with_the_strongest_evidence(
    *,
    id: str,
    error: str | None,
    step: Callable[[], Awaitable[None]],
    state: State,
    rules: str,
    candidates: str,
    tmp_path: Path,
) -> None:
    async def run(env: CaseEnv) -> None:
        for record in conflict(error) if error else ():
            env.trace.append(record)
        await step()

    outcome = play(run, tmp_path, replace(load()[id], tools=frozenset()))
    assert (outcome.state, outcome.rules, outcome.candidates) == (state, rules.split(), candidates.split())


def test_repeated_steps_are_folded() -> None:
    beats = [f"0.{seq}s {kind} seq={seq}" for seq in range(5) for kind in ("REQ", "RES")]
    expected = ["start", "start", *beats[:2], "… these 2 again, 4 times", "end", "… this again, 2 times", "end"]
    assert folded(["start", "start", *beats, *["end"] * 4]) == expected


@pytest.mark.extended
@pytest.mark.processes
def test_a_case_that_blocks_the_suite_has_a_result(tmp_path: Path) -> None:
    program = """
import sys, threading, conformance.cli
from conformance.case import Case
from conformance.harness.env import CaseEnv
Case.limit = lambda *_: -59 / 2  # pytest then waits one second
CaseEnv.__init__ = lambda *_: threading.Event().wait()
sys.exit(conformance.cli.main())
"""
    arguments = ["run", "E-06", "--workers=1", f"--out={tmp_path}", "--", *fake_node("always_grants")]
    ended = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, check=False)
    [outcome] = json.loads((tmp_path / "results.json").read_text(encoding="utf-8"))["outcomes"]
    assert (ended.returncode, outcome["state"]) == (2, "INCONCLUSIVE")
    assert "the suite was blocked" in outcome["reason"]


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("workers", ["1", "2"])
@pytest.mark.slow_except("2")
def test_fail_fast_ends_the_run_with_a_verdict(workers: str, tmp_path: Path) -> None:
    options = ("--fail-fast", "--repeat", "20", "--workers", workers)
    ended = conformance_run(tmp_path, ["E-06"], fake_node("always_grants"), *options)
    results = json.loads((tmp_path / "results.json").read_text(encoding="utf-8"))
    assert (ended.status, ended.err, results["verdict"]) == (1, "", "does not conform")
    assert 1 <= len(results["outcomes"]) <= int(workers)


@pytest.mark.extended
@pytest.mark.processes
def test_fail_fast_stops_at_a_harness_error_and_keeps_its_exit_status(tmp_path: Path) -> None:
    crashing_adapter = """
import json, sys
print(json.dumps({"name": "crashing"}), flush=True)
for request in map(json.loads, sys.stdin):
    assert request["op"] == "start"
    print(json.dumps(dict(effects=[], term=0, vote=0, leads=False, first=1, log=[])), flush=True)
"""
    options = ("--profile", "library", "--fail-fast", "--workers", "1")
    ended = conformance_run(tmp_path, ["B-01", "B-02"], [sys.executable, "-c", crashing_adapter], *options)
    results = json.loads((tmp_path / "results.json").read_text(encoding="utf-8"))
    assert ended.status == 3
    assert [outcome["state"] for outcome in results["outcomes"]] == ["HARNESS-ERROR"]
