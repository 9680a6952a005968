"""Actors that use the log: which failed calls they survive, and how a rejection reaches their caller."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import AsyncMock

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorRef,
    ActorStoppedError,
    ActorSystem,
    ActorUnavailableError,
    ApplicationError,
    ApplyError,
    CommitUncertainError,
    Context,
    DistributedActorSystem,
    Escalate,
    LeaseLostError,
    NotExecutedError,
    ReentrancyError,
    Restart,
    SerializationError,
    StorageError,
    SystemStoppedError,
    WaitTimeoutError,
)
from casty.testing import Cluster, expect_failure
from casty.types import Lease

UNCERTAIN = CommitUncertainError("the leader changed")


class SeatTakenError(ApplicationError):
    pass


def book(seat: str) -> None:
    if seat == "taken":
        raise SeatTakenError(seat)
    if seat == "bug":
        raise KeyError(seat)


class Desk(Actor[str | list[str]]):
    """Appends a command, or several in a task group. Replies with the number of messages that it has had."""

    def __init__(self, key: str = "", lease: Lease | None = None) -> None:
        self.count = 0

    async def receive(self, msg: str | list[str], ctx: Context[str | list[str]]) -> None:
        self.count += 1
        if isinstance(msg, list):
            async with asyncio.TaskGroup() as tasks:
                for command in msg:
                    tasks.create_task(ctx.system.append_command(command, forward=True))
        elif msg == "read":
            await ctx.system.read_barrier(timeout=1)
        elif msg != "count":
            await ctx.system.append_command(msg, forward=True, timeout=1)
        ctx.reply(self.count)


async def set_up(system: DistributedActorSystem) -> None:
    system.set_apply_callback(book)
    await system.spawn(Desk, name="desk")


async def test_an_actor_survives_calls_that_fail_for_want_of_a_leader(cluster: Cluster) -> None:
    """[ACTOR-20] An actor keeps running after its append or read barrier fails in a cluster without a leader.

    Its asker gets an error with the effect "maybe", because the handler may already have changed state.
    """
    desk = (await cluster.start(3, set_up)).ref("desk", Desk, node="n1")
    cluster.partition(["n1"], ["n2"], ["n3"])
    for message in ("12A", "read"):
        with pytest.raises(ActorFailedError) as caught:
            await desk.ask(message)
        assert caught.value.effect == "maybe"
    cluster.heal()
    assert await desk.ask("count") == 3


@pytest.mark.parametrize("kind", ["restart", "singleton", "distributed"])
async def test_an_actor_that_would_be_replaced_is_replaced(cluster: Cluster, kind: str) -> None:
    """[ACTOR-20] A failed append replaces a singleton, a distributed actor, or an actor with `Restart()`.

    These actors must not resume instead, because they may rely on a new instance to reload their state.
    """

    async def set_up_desks(system: DistributedActorSystem) -> None:
        system.set_apply_callback(book)
        await system.spawn(Desk, name="restart", supervision=Restart())
        system.singleton("singleton", lambda lease: Desk())
        system.distribute("distributed", Desk)

    system = await cluster.start(1, set_up_desks)
    desk = system.ref("distributed/1", Desk) if kind == "distributed" else await system.lookup(kind, Desk)
    with pytest.raises(ActorFailedError, match="CommitUncertainError"):
        await desk.ask("bug")
    await asyncio.sleep(30)
    assert await desk.ask("count") == 1


@asynccontextmanager
async def failing_in_the_background() -> AsyncGenerator[None]:
    async def fail() -> None:
        await asyncio.sleep(0.1)
        raise UNCERTAIN

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())
        yield


class Raising(Actor[Exception | str]):
    """Raises the exception that it is sent, or lets a context manager or a child fail."""

    async def receive(self, msg: Exception | str, ctx: Context[Exception | str]) -> None:
        if isinstance(msg, Exception):
            raise msg
        if msg == "context manager":
            await ctx.enter(failing_in_the_background())
        if msg == "child":
            child = await ctx.spawn(Raising, supervision=Escalate())
            await child.send(UNCERTAIN)
        ctx.reply("alive")


class Deciding(Raising):
    def on_error(self, exc: Exception) -> Any:
        return super().on_error(exc)


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize(
    ("actor", "message", "survives"),
    [
        (Raising, UNCERTAIN, True),
        (Raising, NotExecutedError("no leader"), True),
        (Raising, WaitTimeoutError("the lease is taken"), True),
        (Raising, ExceptionGroup("calls", [UNCERTAIN, ApplyError("rejected")]), True),
        (Raising, ExceptionGroup("calls", [UNCERTAIN, KeyError("a bug")]), False),
        (Raising, SerializationError("cannot send it"), False),
        (Raising, ReentrancyError("deadlock"), False),
        (Raising, LeaseLostError("not renewed"), False),
        (Raising, StorageError("the disk failed"), False),
        (Raising, SystemStoppedError("shut down"), False),
        (Raising, "context manager", False),
        (Raising, "child", False),
        (Deciding, UNCERTAIN, False),
    ],
)
async def test_an_actor_survives_only_the_failure_of_the_other_side(
    actor: type[Raising], message: Exception | str, survives: bool
) -> None:
    """[ACTOR-20] An actor survives a call whose receiver failed, but not its own mistake or a lost lease."""
    async with ActorSystem() as system:
        ref = await system.spawn(actor)
        await ref.send(message)
        await asyncio.sleep(1)
        if survives:
            assert await ref.ask("ping") == "alive"
        else:
            with pytest.raises(ActorStoppedError):
                await ref.ask("ping")


@pytest.mark.usefixtures("failing_actors")
async def test_a_parent_that_replaces_its_children_still_sees_them_stop() -> None:
    """[ACTOR-20]"""
    reasons: list[Exception | None] = []

    class Parent(Actor[None]):
        async def receive(self, msg: None, ctx: Context[None]) -> None:
            child = await ctx.spawn(Raising)
            await child.send(UNCERTAIN)

        async def on_child_stopped(self, child: ActorRef[Any], exc: Exception | None) -> None:
            reasons.append(exc)

    async with ActorSystem() as system:
        await (await system.spawn(Parent)).send(None)
        await asyncio.sleep(1)
        assert reasons == [UNCERTAIN]


async def test_a_rejection_by_the_apply_callback_reaches_the_asker(cluster: Cluster) -> None:
    """[ACTOR-77] Without an asker, the actor fails but survives. A direct caller gets ApplyError."""
    desk = (await cluster.start(1, set_up)).ref("desk", Desk, node="n1")
    with pytest.raises(SeatTakenError, match="taken"):
        await desk.ask("taken")
    with pytest.raises(SeatTakenError, match="taken"):
        await desk.ask(["free", "taken"])
    with expect_failure(ApplyError):
        await desk.send("taken")
        assert await desk.ask("count") == 4
    with pytest.raises(ApplyError):
        await cluster.run_on("n1", lambda system: system.append_command("taken"))


async def test_an_actor_survives_its_calls_to_a_halted_log(cluster: Cluster) -> None:
    """[ACTOR-138]"""
    desk = (await cluster.start(1, set_up)).ref("desk", Desk, node="n1")
    for seat in ("bug", "free"):
        with pytest.raises(ActorFailedError, match="KeyError"):
            await desk.ask(seat)
    assert await desk.ask("count") == 3


@pytest.mark.parametrize("supervision", [None, Restart(times=10)])
async def test_a_halt_logs_one_traceback_however_many_calls_fail(
    cluster: Cluster, supervision: Restart | None, caplog: pytest.LogCaptureFixture
) -> None:
    async def setup(system: DistributedActorSystem) -> None:
        system.set_apply_callback(book)
        await system.spawn(Desk, name="desk", supervision=supervision)

    desk = (await cluster.start(1, setup)).ref("desk", Desk, node="n1")
    for message in ("bug", "free", "read"):
        with pytest.raises(ActorFailedError, match="KeyError"):
            await desk.ask(message)
    await desk.ask("count")
    assert caplog.text.count("failed in receive") == 3
    assert caplog.text.count("Traceback") == caplog.text.count("raise KeyError(seat)") == 1


@pytest.mark.parametrize("name", ["append_command", "read_barrier", "is_leader", "leader_id"])
async def test_a_local_system_explains_that_it_has_no_log(name: str) -> None:
    async with ActorSystem() as system:
        with pytest.raises(AttributeError, match=f"{name} needs a cluster.*run a DistributedActorSystem"):
            getattr(system, name)


async def test_a_test_can_fake_the_log_of_a_local_system(monkeypatch: pytest.MonkeyPatch) -> None:
    append_command = AsyncMock(return_value=True)
    async with ActorSystem() as system:
        monkeypatch.setattr(system, "append_command", append_command, raising=False)
        await (await system.spawn(Desk)).ask("12A")
    append_command.assert_awaited_once_with("12A", forward=True, timeout=1)


@dataclass(frozen=True)
class OldPost:
    text: str


@dataclass(frozen=True)
class NewPost:
    text: str
    reply_to: str | None = None


@dataclass(frozen=True)
class Poll:
    pass


class Reader(Actor[object]):
    async def receive(self, msg: object, ctx: Context[object]) -> None:
        ctx.reply(None)


class Poster(Actor[str]):
    """Makes a call that the old version refuses, or one with a value that cannot be sent."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        post = NewPost("hello", reply_to="m1")
        values = {"new field": post, "new class": Poll(), "bug": object()}
        if msg == "append":
            await ctx.system.append_command(post, forward=True)
        else:
            await ctx.system.ref("reader", Reader, node="n2").ask(values[msg])
        ctx.reply("posted")


async def old_version(system: DistributedActorSystem) -> None:
    system.register_type(OldPost, "chat.Post")
    system.set_apply_callback(lambda command: None)
    await system.spawn(Reader, name="reader")


async def new_version(system: DistributedActorSystem) -> None:
    system.register_type(NewPost, "chat.Post")
    system.register_type(Poll, "chat.Poll")
    system.set_apply_callback(lambda command: None)
    await system.spawn(Reader, name="reader")
    await system.spawn(Poster, name="poster")


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_an_actor_survives_refusals_during_a_deploy_but_not_its_own_bug(cluster: Cluster) -> None:
    """[ACTOR-20]"""
    poster = (await cluster.start(3, old_version)).ref("poster", Poster, node="n1")
    await cluster.restart("n1", new_version)
    refusals = {"append": "not all members can read", "new field": "reply_to", "new class": "UnknownTypeError"}
    for message, text in refusals.items():
        with pytest.raises(ActorFailedError, match=text):
            await poster.ask(message)
    await cluster.restart("n2", new_version)
    await cluster.restart("n3", new_version)
    for message in refusals:
        assert await poster.ask(message) == "posted"

    with pytest.raises(ActorFailedError, match="cannot send"):
        await poster.ask("bug")
    with pytest.raises(ActorUnavailableError):
        await poster.ask("append")
