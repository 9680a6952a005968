"""Deadlocks: an apply callback waits for itself, or for a task or an actor that waits for it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from casty import (
    Actor,
    ActorRef,
    ApplicationError,
    ApplyError,
    CommitUncertainError,
    Context,
    DistributedActorSystem,
    ReentrancyError,
)
from tests.cluster.actors import Mute, spawned
from tests.cluster.harness import cluster, until, within
from tests.network.inside import node_of
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of


class Caller(Actor[str]):
    """An actor that makes the node call named by each message, and records the exceptions."""

    def __init__(self, node: DistributedActorSystem) -> None:
        self.node = node
        self.raised: list[BaseException] = []
        self.is_busy = asyncio.Event()

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self.is_busy.set()
        calls = {
            "append": lambda: self.node.append_command("from within", timeout=None),
            "ready": lambda: self.node.wait_ready(None),
            "snapshot": self.node.create_snapshot,
            "transfer": self.node.transfer_leadership,
        }
        try:
            if msg in calls:
                await calls[msg]()
        except (ReentrancyError, CommitUncertainError) as error:
            self.raised.append(error)
        ctx.reply(msg)


class Middle(Actor[str]):
    """An actor that forwards each ask to another actor."""

    def __init__(self, to: ActorRef[str]) -> None:
        self.to = to

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(await self.to.ask(msg, timeout=None))


@contextlib.asynccontextmanager
async def alone() -> AsyncIterator[tuple[DistributedActorSystem, Caller, dict[str, Any]]]:
    """Start a one-member cluster, and yield its node, a `Caller` actor and a dict of hooks.

    The dict maps a command to the function that the apply callback awaits when it applies that command.
    """
    waits: dict[str, Any] = {}
    async with cluster(1) as (node,):

        async def apply(command: str) -> None:
            if command in waits:
                try:
                    await waits[command]()
                except ReentrancyError as error:
                    raise ApplicationError(repr(error)) from error

        node.set_apply_callback(apply)
        node.set_snapshot_callbacks(lambda: b"", lambda data: None)
        yield node, await spawned(node, Caller(node), "caller"), waits


@pytest.mark.parametrize("call", ["append_command", "wait_ready", "create_snapshot"])
async def test_a_callback_that_would_wait_for_itself_gets_an_error(call: str) -> None:
    """ACTOR-27: An apply callback whose call would deadlock on the callback itself gets an error instead."""
    async with alone() as (node, _, waits):
        waits["append_command"] = lambda: node.append_command("from within", timeout=None)
        waits["wait_ready"] = node.wait_ready
        waits["create_snapshot"] = node.create_snapshot
        with pytest.raises(ApplyError, match=rf"awaits {call}\(\), which waits for the callback"):
            await node.append_command(call)
        assert await node.append_command("after")
        assert await within(node.create_snapshot())


async def test_append_from_a_task_awaited_by_the_apply_callback_raises() -> None:
    """ACTOR-36: The task and the callback would wait for each other, so the task's command is not appended."""
    async with alone() as (node, _, waits):
        waits["begin"] = lambda: asyncio.create_task(node.append_command("from within", timeout=None))
        with pytest.raises(ApplyError, match=r"ReentrancyError.*started by .* calls append_command\(\)"):
            await within(node.append_command("begin", timeout=None))
        assert raft_of(node).log.last_index == 2


async def test_background_task_started_by_the_apply_callback_may_append() -> None:
    """ACTOR-36: The callback does not await the task, so the task's `append_command` is no deadlock and
    succeeds.
    """
    async with alone() as (node, _, waits):
        later: list[asyncio.Task[bool]] = []

        async def leave_behind() -> None:
            later.append(asyncio.create_task(node.append_command("later", timeout=None)))
            await asyncio.sleep(0.01)

        waits["begin"] = leave_behind
        assert await within(node.append_command("begin", timeout=None))
        assert await within(later[0])
        assert node.last_applied == 3


@pytest.mark.parametrize("call", ["append", "ready", "snapshot", "transfer"])
@pytest.mark.parametrize("actor", ["caller", "middle"])
async def test_actor_asked_by_the_apply_callback_gets_a_reentrancy_error(call: str, actor: str) -> None:
    """ACTOR-36: If the actor makes a Raft call that would wait for the callback, the call fails at once
    and appends nothing.
    """
    async with alone() as (node, caller, waits):
        await node.spawn(Middle, name="middle", to=await node.lookup("caller"))
        ref = await node.lookup(actor)
        waits["begin"] = lambda: ref.ask(call, timeout=None)
        assert await within(node.append_command("begin", timeout=None))
        assert [type(error) for error in caller.raised] == [ReentrancyError]
        assert "deadlock: an apply or snapshot callback is waiting for an actor" in str(caller.raised[0])
        assert raft_of(node).log.last_index == 2


@pytest.mark.parametrize(("call", "error"), [("append", CommitUncertainError), ("ready", ReentrancyError)])
async def test_a_deadlock_between_a_callback_and_an_actor_is_ended(call: str, error: type[Exception]) -> None:
    """ACTOR-36: The actor called the node before the callback asked it.

    A command that it had appended still commits.
    """
    async with alone() as (node, caller, waits):
        ref = await node.lookup("caller")
        begun = asyncio.Event()

        async def ask_when_busy() -> None:
            begun.set()
            await caller.is_busy.wait()
            await until(lambda: len(raft_host_of(node).applier.calls._open) == 2)
            await ref.ask("nothing", timeout=None)

        waits["begin"] = ask_when_busy
        appending = asyncio.create_task(node.append_command("begin", timeout=None))
        await begun.wait()
        await ref.send(call)
        assert await within(appending)
        assert [type(raised) for raised in caller.raised] == [error]
        assert await node.append_command("after")


async def test_unrelated_callers_can_append_while_a_callback_waits_for_an_actor() -> None:
    """ACTOR-36: Callers that are not part of a deadlock wait normally."""
    async with alone() as (node, caller, waits):
        mute = await spawned(node, Mute(), "mute")
        ref, other = await node.lookup("mute"), await node.lookup("caller")
        waits["begin"] = lambda: ref.ask("wait", timeout=None)
        appending = asyncio.create_task(node.append_command("begin", timeout=None))
        await within(mute.came.wait())
        asking = asyncio.create_task(other.ask("append", timeout=None))
        await until(lambda: len(raft_host_of(node).applier.calls._open) == 2)
        for _ in range(3):
            node_of(node).tick()
        mute.asked[0].reply(None)
        assert await within(appending)
        assert await within(asking) == "append"
        assert caller.raised == []
