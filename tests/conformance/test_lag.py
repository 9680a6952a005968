"""A case that fails after the suite stalled is rerun, unless the failure is a safety violation."""

import asyncio
import io
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from conformance.cases import load
from conformance.cases.common.steps import start_as_leader
from conformance.harness.clients import expect_linearizable, expect_no_lost_writes
from conformance.harness.env import CaseEnv
from conformance.harness.node.node import Node
from conformance.model.basics import Violation
from conformance.model.cluster import TrialCluster
from conformance.model.plan import draw
from conformance.model.trial import TrialAbandoned
from conformance.outcome import ExpectationFailed, State
from conformance.report.console import Console
from conformance.report.page import page
from conformance.report.results import results
from conformance.run_result import Exit, Run
from conformance.suite.runner import run_case
from tests.conformance.nodes import casty, play, settings_for
from tests.conformance.test_cluster import did
from tests.conformance.test_verdicts import conflict


class Clock:
    """A fake clock for the lag meter, which advances only when a test says so, however busy the machine is."""

    def __init__(self) -> None:
        self.now = 0.0

    async def stall(self, seconds: float) -> None:
        """Advance the clock, and yield to the event loop so that the meter notices."""
        self.now += seconds
        await asyncio.sleep(0)
        await asyncio.sleep(0)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("conformance.harness.lag.monotonic", lambda: clock.now)
    monkeypatch.setattr("conformance.outcome.monotonic", lambda: clock.now)
    monkeypatch.setattr("conformance.harness.lag.TICK_SECONDS", 0)
    return clock


@pytest.mark.parametrize("id", ["E-01", "Z-01"], ids=["case", "model trial"])
@pytest.mark.parametrize(
    ("attempts", "state"),
    [
        (["fail"], State.FAIL),
        (["stall"], State.PASS),
        (["stall fail", "stall"], State.PASS),
        (["stall fail", "fail"], State.FAIL),
        (["stall fail", "stall fail"], State.INCONCLUSIVE),
        (["stall conflict fail"], State.FAIL),
        (["stall fail", "stall conflict fail"], State.FAIL),
    ],
)
def test_a_failure_after_a_stall_is_rerun_once(
    id: str, attempts: list[str], state: State, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = list(attempts)

    async def run(env: CaseEnv) -> None:
        events = remaining.pop(0)
        if "stall" in events:
            await clock.stall(60)
        if "conflict" in events:
            for record in conflict():
                env.trace.append(record)
        if "fail" in events:
            raise ExpectationFailed("a result", "NOT_LEADER")

    async def trial(cluster: TrialCluster) -> None:
        (cluster.env.folder / "nodes").mkdir(exist_ok=True)
        await run(cluster.env)
        raise TrialAbandoned

    case = load()[id]
    if case.group == "model":
        monkeypatch.setattr(TrialCluster, "begin", trial)
        monkeypatch.setattr(CaseEnv, "add_peer", lambda *_: None)  # the conflict is between real nodes
        monkeypatch.setattr("conformance.model.search.REPLAYS", 1)
        outcome = play(case.run, tmp_path, case, model_plan=any_plan())
    else:
        outcome = play(run, tmp_path)
    assert (outcome.state, remaining) == (state, []), outcome
    assert outcome.stalled is (state is State.INCONCLUSIVE)
    assert len(outcome.reruns) == len(attempts) - 1

    console = io.StringIO()
    Console(load(), 1, verbose=False, stream=console).show(outcome)
    finished = Run([replace(outcome, artifacts="")])
    html = page(results(settings_for(["node"], tmp_path), finished, Exit.FAILED, load(), 1), tmp_path)
    for report in (console.getvalue(), html):
        assert (", the suite stalled for 60.00 s" in report) is bool(outcome.reruns)


def any_plan() -> str:
    return draw(Random(0), [({"append": 1.0}, 1)], batches=0, may_trace=False).to_json()


@pytest.mark.parametrize(
    ("election_ms", "wait", "delays", "stalled"),
    [
        (400, 0, [0.29], False),
        (400, 0, [0.31], True),
        (400, 0, [0.16, 0.16], True),
        (30_000, 0, [3.7], False),
        (30_000, 0, [3.8], True),  # the idle timeout of a connection
        (30_000, 1, [0.7], False),
        (30_000, 1, [0.8], True),
    ],
)
def test_a_stall_is_relative_to_the_timeouts_in_effect(
    election_ms: int, wait: float, delays: list[float], stalled: bool, clock: Clock, tmp_path: Path
) -> None:
    async def run(env: CaseEnv) -> None:
        env.node(env.launch(election_ms=election_ms))
        env.peer("n2")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Node, "runs", True)
            for seconds in delays:
                await clock.stall(seconds)
        raise ExpectationFailed("a result", "none", seconds=wait)

    assert play(run, tmp_path).state is (State.INCONCLUSIVE if stalled else State.FAIL)


def test_the_election_timeout_of_a_node_without_peers_does_not_count(clock: Clock, tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        env.node(env.launch(size=1, election_ms=200))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Node, "runs", True)
            await clock.stall(1)
        raise ExpectationFailed("an error", "a result")

    assert play(run, tmp_path).state is State.FAIL


def test_analysis_and_cleanup_are_not_stalls(clock: Clock, tmp_path: Path) -> None:
    async def run(_: CaseEnv) -> None:
        clock.now += 60
        try:
            raise ExpectationFailed("a result", "none", seconds=10)
        finally:
            await clock.stall(60)

    outcome = play(run, tmp_path)
    assert (outcome.state, outcome.reruns) == (State.FAIL, [])


def test_checking_a_flood_of_large_frames_does_not_stall_the_suite(
    clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked: list[object] = []

    def check_slowly(_: object, record: object) -> None:
        clock.now += 0.5
        checked.append(record)

    monkeypatch.setattr("conformance.suite.watchdog.monotonic", lambda: clock.now)
    monkeypatch.setattr("conformance.suite.watchdog.TICK_SECONDS", 0)
    monkeypatch.setattr("conformance.suite.watchdog.Checker.feed", check_slowly)

    async def run(env: CaseEnv) -> None:
        checked.clear()
        for _ in range(20):
            env.note("a large frame")
        while len(checked) < 20:
            await asyncio.sleep(0)
            env.lag.checkpoint()
            env.lag.stop()  # the next step of the clock is idle time, not a delay
            clock.now += 0.05
            meters.enter_context(env.lag.measuring())
        raise ExpectationFailed("a snapshot", "none")

    with ExitStack() as meters:
        outcome = play(run, tmp_path)
    assert (outcome.state, outcome.reruns) == (State.FAIL, [])


@pytest.mark.parametrize("mistake", ["wrong read", "lost append", "lost increment"])
def test_a_wrong_history_fails_despite_a_stall(mistake: str, clock: Clock, tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        await clock.stall(60)
        if mistake == "wrong read":
            expect_linearizable([did("get", "k", None, value=2)], env.trace, env.folder, 1.0)
        elif mistake == "lost append":
            expect_no_lost_writes([did("append", "k", "a ")], {"k": ""})
        else:
            expect_no_lost_writes([did("incr", "k", 1)], {"k": 0})

    outcome = play(run, tmp_path)
    assert (outcome.state, outcome.reruns) == (State.FAIL, [])


def test_a_message_that_the_model_forbids_fails_despite_a_stall(
    clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def trial(cluster: TrialCluster) -> None:
        (cluster.env.folder / "nodes").mkdir(exist_ok=True)
        await clock.stall(60)
        raise Violation("VOTE-3", "a denial", got="a vote")

    monkeypatch.setattr(TrialCluster, "begin", trial)
    case = load()["Z-01"]
    outcome = play(case.run, tmp_path, case, model_plan=any_plan())
    assert (outcome.state, outcome.reruns) == (State.FAIL, [])


@pytest.mark.slow
@pytest.mark.processes
def test_a_leader_may_step_down_while_the_suite_is_stalled(tmp_path: Path) -> None:
    attempts = 0

    async def run(env: CaseEnv) -> None:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            _, n2, n3 = await start_as_leader(env)
            n2.acks_heartbeats = False
            n3.acks_heartbeats = False
            n2.requests.skip()
            asyncio.get_running_loop().call_soon(time.sleep, 0.5)
            await n2.requests.receive("PRE_VOTE_REQUEST")
            raise ExpectationFailed("n1 to remain the leader", "a PRE_VOTE_REQUEST")

    outcome = run_case(replace(load()["R-62"], run=run), settings_for(casty(), tmp_path))
    assert (outcome.state, attempts) == (State.PASS, 2), outcome
    assert "a timeout of 0.4 s" in outcome.reruns[0]
