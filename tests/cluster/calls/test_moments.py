"""Every call has a defined outcome at every moment of a node's life, and the actor that makes it survives."""

import asyncio
import re
from dataclasses import dataclass

import pytest

from casty import (
    Actor,
    ActorRef,
    ApplicationError,
    CastyError,
    Context,
    DistributedActorSystem,
    NotExecutedError,
    StorageError,
    SystemStoppedError,
)
from casty.testing import run
from tests.cluster.calls import situations
from tests.cluster.calls.situations import Situation
from tests.cluster.calls.table import Call, calls_on, finish
from tests.cluster.calls.targets import Targets

WAIT_SECONDS = 20
"""How long the tests wait for the calls. This is longer than their timeouts, and shorter than a long start."""


@dataclass
class Outcome:
    """What became of a call."""

    call: Call
    result: object = None
    error: Exception | None = None
    seconds: float | None = None
    """How long the call took, or None if it has not ended."""

    def __str__(self) -> str:
        if self.seconds is None:
            return "waits"
        if self.error is not None:
            return f"raises {type(self.error).__name__}"
        return "returns False" if self.result is False else "returns"

    @property
    def is_immediate(self) -> bool:
        """Whether the call ended without waiting. Iterations of the event loop take a little virtual time."""
        return self.seconds is not None and self.seconds < 0.1

    @property
    def description(self) -> str:
        return f"{self.call} {self}" if self.error is None else f"{self.call} {self}: {self.error}"


async def outcome_of(call: Call) -> Outcome:
    now = asyncio.get_running_loop().time
    began = now()
    limit = asyncio.timeout(WAIT_SECONDS)
    try:
        async with limit:
            result = await finish(call.begin())
    except Exception as error:  # The tests judge it.
        return Outcome(call) if limit.expired() else Outcome(call, error=error, seconds=now() - began)
    return Outcome(call, result, seconds=now() - began)


def outcomes_in(situation: Situation) -> list[Outcome]:
    """Make all calls at the same moment, except the one-off calls, and return their outcomes."""
    outcomes: list[Outcome] = []

    async def check(targets: Targets) -> None:
        calls = [call for call in calls_on(targets) if not call.row.is_one_off]
        outcomes.extend(await asyncio.gather(*map(outcome_of, calls)))

    run(lambda: situation(check))
    return outcomes


def cluster_calls(outcomes: list[Outcome]) -> list[Outcome]:
    """Return the outcomes of the calls that need a started node."""
    return [outcome for outcome in outcomes if outcome.call.row.needs_started_node]


@pytest.mark.parametrize(
    "situation",
    [
        situations.before_any_spawn,
        situations.before_the_start,
        situations.non_member_before_the_start,
        situations.during_a_short_start,
        situations.during_a_long_start,
        pytest.param(situations.before_the_cluster_forms, marks=pytest.mark.extended),
        pytest.param(situations.only_member, marks=pytest.mark.extended),
        pytest.param(situations.during_the_shutdown, marks=pytest.mark.extended),
        situations.after_the_shutdown,
        situations.after_a_shutdown_without_a_start,
        situations.after_a_raft_failure,
    ],
)
def test_no_call_raises_an_internal_error(situation: Situation) -> None:
    """[ACTOR-35]: A call returns, waits or raises one of its documented errors."""
    documented = (CastyError, ApplicationError, TimeoutError, ValueError)
    undocumented = [
        outcome.description
        for outcome in outcomes_in(situation)
        if outcome.error is not None and not isinstance(outcome.error, documented)
    ]
    assert undocumented == []


@pytest.mark.parametrize("situation", [situations.before_the_start, situations.non_member_before_the_start])
def test_before_the_start_a_cluster_call_fails_at_once_and_has_no_effect(situation: Situation) -> None:
    """[ACTOR-35]: The call cannot wait for the start, because the start may be waiting for the caller."""
    for outcome in cluster_calls(outcomes_in(situation)):
        assert isinstance(outcome.error, RuntimeError), outcome.description
        assert isinstance(outcome.error, NotExecutedError), outcome.description
        expected = rf"{outcome.call.row.member}\(.*\) needs a started node"
        assert re.search(expected, str(outcome.error)), outcome.description
        assert outcome.is_immediate, outcome.description


def test_before_the_start_no_ask_waits() -> None:
    """[ACTOR-35]: An ask to an actor of the cluster fails at once, and says that it had no effect."""
    for outcome in outcomes_in(situations.before_any_spawn):
        if outcome.call.row.member in ("ask", "observe"):
            assert isinstance(outcome.error, CastyError), outcome.description
            assert outcome.error.effect == "no", outcome.description
            assert outcome.is_immediate, outcome.description


@pytest.mark.extended
def test_during_the_start_an_append_without_forwarding_returns_false() -> None:
    """[ACTOR-35]: The call neither raises nor waits while the node reads its data directory."""
    outcomes = {str(outcome.call.row): outcome for outcome in outcomes_in(situations.during_a_short_start)}
    outcome = outcomes["append_command(1, timeout=5)"]
    assert outcome.result is False
    assert outcome.is_immediate


@pytest.mark.extended
def test_during_the_start_a_node_behaves_like_one_that_knows_no_leader() -> None:
    """[ACTOR-35]: The outcomes are the same, except that a snapshot waits for the data directory."""
    starting = outcomes_in(situations.during_a_long_start)
    leaderless = outcomes_in(situations.before_the_cluster_forms)
    differences = [
        f"{during.description}, but without a leader it {without}"
        for during, without in zip(starting, leaderless, strict=True)
        if str(during) != str(without)
    ]
    assert differences == ["create_snapshot() on the system waits, but without a leader it returns False"]


@pytest.mark.extended
def test_a_call_that_waits_for_a_leader_succeeds_after_a_short_start() -> None:
    """[ACTOR-35]: The start fails no call that would succeed after it, unless the call may not wait."""
    starting = outcomes_in(situations.during_a_short_start)
    started = outcomes_in(situations.only_member)
    differences = [
        f"{during.description}, but after the start it {after}"
        for during, after in zip(starting, started, strict=True)
        if type(during.error) is not type(after.error) and during.call.row.keywords.get("timeout") != 0
    ]
    assert differences == []


@pytest.mark.parametrize(
    "situation", [situations.after_the_shutdown, situations.after_a_shutdown_without_a_start]
)
def test_after_the_shutdown_a_cluster_call_raises_at_once(situation: Situation) -> None:
    """[ACTOR-35]: The error is SystemStoppedError, even if the node was never started."""
    for outcome in cluster_calls(outcomes_in(situation)):
        assert isinstance(outcome.error, SystemStoppedError), outcome.description
        expected = rf"{outcome.call.row.member}\(.*\) was called on a node that has shut down"
        assert re.search(expected, str(outcome.error)), outcome.description
        assert outcome.is_immediate, outcome.description


def test_after_a_raft_failure_a_cluster_call_raises_its_cause() -> None:
    """PERSIST-4, [ACTOR-35]."""
    for outcome in cluster_calls(outcomes_in(situations.after_a_raft_failure)):
        assert isinstance(outcome.error, StorageError), outcome.description
        assert "on fire" in str(outcome.error), outcome.description


class Caller(Actor[str]):
    """An actor that makes its call for each message, and catches no error."""

    def __init__(self, call: Call) -> None:
        self._call = call

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await finish(self._call.begin())


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize(
    "situation", [situations.before_the_start, situations.during_a_short_start, situations.during_a_long_start]
)
def test_an_actor_survives_a_cluster_call_before_and_during_the_start(situation: Situation) -> None:
    """[ACTOR-35], [ACTOR-20]: The actor survives the start as it survives a failover."""
    stopped: list[str] = []

    async def check(targets: Targets) -> None:
        system: DistributedActorSystem = targets[DistributedActorSystem]["the system"]
        callers: dict[str, ActorRef[str]] = {}
        for call in calls_on(targets):
            is_in_the_cluster = call.target_name in ("a replicated actor", "a distributed actor")
            is_cluster_ask = is_in_the_cluster and call.row.member == "ask" and call.arguments != ("reject",)
            if call.row.needs_started_node or is_cluster_ask:
                callers[str(call)] = await system.spawn(Caller, call)
        for caller in callers.values():
            await caller.send("call")
        ends = {name: asyncio.create_task(caller.terminated()) for name, caller in callers.items()}
        await asyncio.sleep(WAIT_SECONDS)
        stopped.extend(name for name, end in ends.items() if end.done())

    run(lambda: situation(check))
    assert stopped == []
