"""`run_with_faults` detects each kind of guarantee violation and reports the seed."""

import asyncio
import contextlib
import itertools
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from casty import (
    Actor,
    ActorFailedError,
    CastyError,
    Context,
    DistributedActorSystem,
    NotExecutedError,
    Query,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.raft.types import Index
from casty.raft_host.proposals import Proposals
from casty.replicated.client.session import Call
from casty.replicated.leader.sessions import Session, Sessions
from casty.replicated.protocol.requests import NIL, OK, OutcomeCallback, Response
from casty.testing import run_with_faults
from casty.testing.fault_runs import Operation
from tests.support import seeds


@dataclass(frozen=True)
class Sum(Query[int]):
    pass


class Account(ReplicatedActor[int | Sum]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | Sum, ctx: ReplicatedContext[int | Sum]) -> None:
        if isinstance(msg, int):
            if msg < 0:
                raise ValueError("no debts")
            self.total += msg
        ctx.reply(self.total)


class Agent(Actor[float | Sum]):
    """An actor that runs on a member and forwards a query, or appends a command with the given timeout."""

    def __init__(self, system: DistributedActorSystem, *, forward: bool = False) -> None:
        self._system = system
        self._forward = forward

    async def receive(self, msg: float | Sum, ctx: Context[float | Sum]) -> None:
        with contextlib.suppress(CastyError):
            if isinstance(msg, Sum):
                await self._system.ref("account/a").ask(msg)
            else:
                await self._system.append_command(1, timeout=msg, forward=self._forward)
        ctx.reply(None)


async def prepare(system: DistributedActorSystem, value_of: Callable[[int], int] = int) -> None:
    total = 0

    def apply(command: int) -> None:
        nonlocal total
        total += value_of(command)

    def restore(data: bytes) -> None:
        nonlocal total
        total = int(data)

    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(lambda: str(total).encode(), restore)
    system.replicate("account", Account)
    await system.spawn(lambda: Agent(system), name="agent")
    await system.spawn(lambda: Agent(system, forward=True), name="forwarding agent")


async def add(system: DistributedActorSystem, random: Random) -> None:
    await system.ref("account/a").ask(1)


async def append(system: DistributedActorSystem, random: Random) -> None:
    await system.ref("agent", node=system.leader_id or "n1").ask(random.choice((0.001, 5.0)))


async def forward(system: DistributedActorSystem, random: Random) -> None:
    agent = system.ref("forwarding agent", node=random.choice(("n1", "n2", "n3")))
    await agent.ask(random.choice((0.001, 5.0)))


async def add_and_query(system: DistributedActorSystem, random: Random) -> None:
    await add(system, random)
    await system.ref("agent", node=random.choice(("n1", "n2", "n3"))).ask(Sum())


async def use_all(system: DistributedActorSystem, random: Random) -> None:
    account = system.ref(f"account/{random.choice('abc')}")
    await account.send(random.choice((1, -1)))
    with contextlib.suppress(CastyError):  # the short timeout expires even without faults
        await account.ask(random.choice((1, Sum())), timeout=random.choice((0.003, 5.0)))
    await random.choice((append, forward, add_and_query))(system, random)


@pytest.mark.slow
@seeds(4)
@pytest.mark.usefixtures("failing_actors")
def test_correct_application_passes_run_with_faults(seed: int) -> None:
    async def check(system: DistributedActorSystem) -> None:
        assert await system.ref("account/a").ask(Sum()) > 0

    run_with_faults(prepare, use_all, check, seeds=[seed])


@pytest.mark.extended
def test_run_with_faults_detects_diverging_member_states() -> None:
    """The faulty callback uses a counter that all members in this process share, so their states diverge."""
    counter = itertools.count()

    async def prepare_wrong(system: DistributedActorSystem) -> None:
        await prepare(system, lambda command: next(counter))

    with pytest.raises(AssertionError, match="different snapshots after the same commands") as caught:
        run_with_faults(prepare_wrong, append, seeds=[5], seconds=2)
    replay, trace = caught.value.__notes__
    assert replay == "Seed 5 failed. To repeat it, call run_with_faults(..., seeds=[5])."
    assert re.search(r"\d+\.\d{4} +--- \w+", trace)


def answer_at_once(
    client: object,
    address: str,
    message: bytes,
    context: object,
    _: float,
    done: OutcomeCallback,
    key: object = None,
) -> Call:
    done(Response(OK, NIL))
    return Call(0, address, message, None, None, 0.0, 0.0, None)  # The caller may cancel its task.


def forget_last(sessions: Sessions, session: Session, serial: int, status: str, data: bytes) -> None:
    record(sessions, session, serial, status, data)
    session.last = 0


def propose_twice(proposals: Proposals, data: bytes, done: Any, decoded: object = None, *others: Any) -> None:
    propose(proposals, data, done, decoded, *others)
    if decoded is None:
        propose(proposals, data, lambda error: None)


def deny_effect(call: object, why: str) -> NotExecutedError:
    return NotExecutedError(why)


def confirm_at_once(
    proposals: Proposals, command: object, seconds: object, on_commit: Any, done: object
) -> None:
    on_commit(1)


async def first_index(*call: object) -> Index:
    return Index(1)


async def do_nothing(*call: object) -> None:
    pass


record, propose = Sessions.record, Proposals.propose

BUGS: list[tuple[str, object, Operation, str]] = [
    ("replicated.client.session.SessionClient.begin", answer_at_once, add, "an acknowledged call is not lost"),
    ("replicated.leader.sessions.Sessions.record", forget_last, add, "a call takes effect once"),
    ("replicated.client.refs.AskTimeoutError", NotExecutedError, use_all, "a refused call has no effect"),
    ("replicated.client.session.SessionClient.settle", do_nothing, use_all, "a query follows the earlier"),
    ("replicated.server.reads.Reads.barrier", do_nothing, add_and_query, "a read is not stale: a query"),
    (
        "raft_host.calls.read_barriers.ReadBarriers._read_index",
        first_index,
        add,
        "a read is not stale: a barrier",
    ),
    (
        "raft_host.calls.read_barriers.ReadBarriers._read_index",
        first_index,
        append,
        "a read is not stale: a barrier",
    ),
    ("raft_host.proposals.Proposals.propose", propose_twice, append, "a call takes effect once"),
    ("raft_host.proposals.CommitUncertainError", NotExecutedError, append, "a refused call has no effect"),
    ("raft_host.proposals.Proposals.propose", propose_twice, forward, "a call takes effect once"),
    ("raft_host.calls.forwarding._uncertain", deny_effect, forward, "a refused call has no effect"),
    ("raft_host.proposals.Proposals.submit", confirm_at_once, forward, "an acknowledged call is not lost"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "bug", "operation", "guarantee"), BUGS)
@pytest.mark.usefixtures("failing_actors")
def test_run_with_faults_detects_an_injected_library_bug(
    monkeypatch: pytest.MonkeyPatch, place: str, bug: object, operation: Operation, guarantee: str
) -> None:
    monkeypatch.setattr(f"casty.{place}", bug)
    with pytest.raises(AssertionError, match=guarantee):
        run_with_faults(prepare, operation, seeds=range(20), seconds=5)


@pytest.mark.extended
def test_run_with_faults_propagates_an_actor_failure() -> None:
    with pytest.raises(ActorFailedError, match="no debts"):
        run_with_faults(prepare, lambda system, random: system.ref("account/a").ask(-1), seeds=[1], seconds=1)


@pytest.mark.extended
def test_a_failed_check_names_its_seed() -> None:
    async def check(system: DistributedActorSystem) -> None:
        assert await system.ref("account/a").ask(Sum()) < 0, "too much"

    with pytest.raises(AssertionError, match="too much") as caught:
        run_with_faults(prepare, add, check, seeds=range(2, 9), seconds=1)
    assert caught.value.__notes__[0].startswith("Seed 2 failed.")


class ProtocolError(Exception):
    """An application's own error that has the name of one of Casty's."""


class Desk(Actor[str]):
    """Makes the call that its message names, and catches nothing."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        match msg:
            case "append":
                await ctx.system.append_command(1, forward=True, timeout=1)
            case "task group":
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(ctx.system.read_barrier(timeout=0.5))
                    tasks.create_task(ctx.system.append_command(1, forward=True, timeout=0.5))
            case "through another actor":
                await (await ctx.spawn(Desk)).ask("append")
            case "misspelled lookup":
                await ctx.system.lookup("dsek", timeout=0.1)
            case "own error":
                raise ProtocolError("NotExecutedError: only a text")
            case _:
                pass
        ctx.reply(None)


async def prepare_desk(system: DistributedActorSystem) -> None:
    await prepare(system)
    await system.spawn(Desk, name="desk")


def ask_desk(*messages: str) -> Operation:
    def ask(system: DistributedActorSystem, random: Random) -> Awaitable[object]:
        desk = system.ref("desk", Desk, node=random.choice(("n1", "n2", "n3")))
        return desk.ask(random.choice(messages))

    return ask


@pytest.mark.extended
@seeds(4)
@pytest.mark.slow_except("1")
def test_an_actor_need_not_catch_the_errors_that_faults_cause(seed: int) -> None:
    """The check also shows that every desk has survived, and that the test's node has reconnected."""

    async def check(system: DistributedActorSystem) -> None:
        for name in ("n1", "n2", "n3"):
            await system.ref("desk", Desk, node=name).ask("ping")

    operation = ask_desk("append", "task group", "through another actor")
    run_with_faults(prepare_desk, operation, check, seeds=[seed], seconds=5)


@pytest.mark.extended
@pytest.mark.parametrize("bug", ["misspelled lookup", "own error"])
def test_faults_do_not_excuse_an_actor_that_always_fails(bug: str) -> None:
    with pytest.raises(ActorFailedError):
        run_with_faults(prepare_desk, ask_desk(bug), seeds=[0], seconds=1)


@pytest.mark.extended
@seeds(4)
@pytest.mark.slow_except("1")
def test_the_workload_and_the_check_can_run_on_members(seed: int) -> None:
    checked: list[str | None] = []

    async def append_under_a_lease(system: DistributedActorSystem, random: Random) -> None:
        async with system.lease(f"lock {random.random()}", timeout=0.5), asyncio.TaskGroup() as tasks:
            tasks.create_task(system.append_command(1, forward=True, timeout=0.5))

    async def check(system: DistributedActorSystem) -> None:
        await system.read_barrier()
        checked.append(system.node_id)

    run_with_faults(prepare, append_under_a_lease, check, seeds=[seed], seconds=5, on_members=True)
    assert checked == ["n1", "n2", "n3"]


class Stuck(Actor[str]):
    """An actor that never finishes a message, and so delays a graceful shutdown until its timeout."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await asyncio.Event().wait()


@pytest.mark.extended
def test_no_member_restarts_during_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("casty.testing.fault_runs.FAULTS", ("restart", "restart"))
    starts: list[DistributedActorSystem] = []

    async def setup(system: DistributedActorSystem) -> None:
        starts.append(system)
        stuck = await system.spawn(Stuck)
        await stuck.send("wait")

    async def idle(system: DistributedActorSystem, random: Random) -> None:
        pass

    async def check(system: DistributedActorSystem) -> None:
        before = len(starts)
        await asyncio.sleep(40)
        assert len(starts) == before
        assert before > 1, "the run must include a restart"

    run_with_faults(setup, idle, check, seeds=[0], size=1, seconds=4)


@pytest.mark.extended
def test_faults_do_not_excuse_a_misspelled_actor_type() -> None:
    async def misspell(system: DistributedActorSystem, random: Random) -> None:
        await system.ref("acount/a").ask(1)

    with pytest.raises(CastyError, match="no fault explains it"):
        run_with_faults(prepare, misspell, seeds=[0], seconds=1)


def test_empty_seeds_are_refused() -> None:
    with pytest.raises(ValueError, match="nothing was tested"):
        run_with_faults(prepare, add, seeds=range(5, 5))
