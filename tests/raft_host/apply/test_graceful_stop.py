"""Tests that a graceful shutdown loses no command, although the apply callback may use actors that stop."""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from casty import (
    Actor,
    ApplicationError,
    ApplyError,
    CommitUncertainError,
    Context,
    DistributedActorSystem,
    ReplicatedActor,
    ReplicatedContext,
    StorageError,
)
from casty.testing import Cluster
from casty.types import LogPosition
from tests.cluster import harness


class Numbers(Actor[int]):
    """An actor that adds each number to a list, and rejects negative ones."""

    def __init__(self, numbers: list[int]) -> None:
        self.numbers = numbers

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        if msg < 0:
            raise ApplicationError("the number is negative")
        self.numbers.append(msg)
        ctx.reply(None)


class StopHook(Actor[None]):
    """An actor that awaits a function in its `on_stop`."""

    def __init__(self, hook: Callable[[], Awaitable[None]]) -> None:
        self.hook = hook

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        pass

    async def on_stop(self) -> None:
        await self.hook()


def save_in_snapshots(system: DistributedActorSystem, numbers: list[int]) -> None:
    def restore(data: bytes) -> None:
        numbers[:] = json.loads(data)

    system.set_snapshot_callbacks(lambda: json.dumps(numbers).encode(), restore)


async def append_all(system: DistributedActorSystem, *commands: int) -> None:
    for command in commands:
        with contextlib.suppress(ApplyError):
            assert await system.append_command(command)


@pytest.mark.parametrize("call", ["ask", "send"])
async def test_restart_replays_the_commands_that_met_a_stopped_actor(call: str, tmp_path: Path) -> None:
    """[ACTOR-26] Neither an automatic snapshot nor a requested one covers those commands."""
    numbers: list[int] = []
    snapshots: list[bool] = []

    async def append_while_stopping() -> None:
        snapshots.append(await system.create_snapshot())
        await asyncio.gather(*map(system.append_command, range(1, 30)), return_exceptions=True)
        await asyncio.sleep(1)
        snapshots.append(await system.create_snapshot())

    async with harness.cluster(1, persistence_dir=tmp_path, snapshot_every=10) as (system,):
        await system.spawn(StopHook, append_while_stopping)
        store = await system.spawn(Numbers, numbers)
        system.set_apply_callback(getattr(store, call))
        save_in_snapshots(system, numbers)
        await append_all(system, 0)
    assert numbers == [0]
    assert snapshots == [True, False]

    async with harness.cluster(1, persistence_dir=tmp_path) as (system,):
        save_in_snapshots(system, numbers)
        system.set_apply_callback(numbers.append)
        await system.read_barrier()
    assert numbers == list(range(30))


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_until_the_actors_stop_only_a_failed_call_to_casty_prevents_snapshots(
    is_rejected: bool, tmp_path: Path
) -> None:
    """[ACTOR-26] While a stopping leader completes its archive, its actors run, but `spawn` already fails."""
    archive = tmp_path / "archive"
    archive.mkdir()
    snapshots: list[bool] = []

    async def apply(command: int) -> None:
        await asyncio.sleep(1)
        async with asyncio.TaskGroup() as group:  # wraps the exception
            group.create_task(store.ask(-1) if is_rejected else system.spawn(Numbers, []))

    async def take_snapshot() -> None:
        await system.create_snapshot()

    def create() -> bytes:
        snapshots.append(appending.done())
        return b""

    system = harness.node(size=1, persistence_dir=tmp_path / "data", archive=str(archive))
    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(create, lambda data: None)
    async with system:
        await system.wait_ready()
        await system.spawn(StopHook, take_snapshot)
        store = await system.spawn(Numbers, [])
        appending = asyncio.create_task(append_all(system, 1))
        await asyncio.sleep(0.01)
    assert any(snapshots) == is_rejected


async def test_callback_that_met_a_stopped_actor_gets_no_further_command() -> None:
    """[ACTOR-35] Its state lacks a command, so a later one would give `on_stop` a wrong answer."""
    numbers: list[int] = []

    async def apply(command: int, at: LogPosition) -> None:
        numbers.append(command)
        if command == 1:
            await listener.ask(command)

    async def append_while_stopping() -> None:
        with pytest.raises(CommitUncertainError, match="will apply the entry at its next start"):
            await system.append_command(1)
        with pytest.raises(StorageError):
            await system.append_command(2)
        numbers.append(3)

    async with harness.cluster(1) as (system,):
        await system.spawn(StopHook, append_while_stopping)
        listener = await system.spawn(Numbers, [])
        system.set_apply_callback(apply)
    assert numbers == [1, 3]


async def test_callback_that_converts_errors_gets_no_command_after_its_actor_has_stopped() -> None:
    """[ACTOR-26] A callback that saves its applied index, as in the log guide, cannot pass a lost command."""
    received: list[int] = []

    async def run_node() -> None:
        async def apply(command: int) -> None:
            received.append(command)
            try:
                await store.ask(command)
            except ApplicationError:
                raise
            except Exception as error:
                raise OSError from error

        async def append_while_stopping() -> None:
            await asyncio.gather(append_all(system, 2), append_all(system, 3), return_exceptions=True)

        async with harness.cluster(1) as (system,):
            await system.spawn(StopHook, append_while_stopping)
            store = await system.spawn(Numbers, [])
            system.set_apply_callback(apply)
            await append_all(system, -1, 1)

    with pytest.raises(StorageError, match=r"at its next start$"):
        await run_node()
    assert received == [-1, 1, 2]


class Blob(ReplicatedActor[bytes]):
    def __init__(self) -> None:
        self.data = b""

    async def receive(self, msg: bytes, ctx: ReplicatedContext[bytes]) -> None:
        self.data = msg


@pytest.mark.extended
async def test_follower_that_begins_no_more_snapshots_does_not_limit_the_store(cluster: Cluster) -> None:
    async def setup(system: DistributedActorSystem) -> None:
        system.replicate("blob", Blob)
        system.set_apply_callback(lambda command: None)
        save_in_snapshots(system, [])
        await system.spawn(StopHook, lambda: asyncio.sleep(3))

    client = await cluster.start(3, setup, max_store_size=1 << 20)
    leader = await cluster.leader()
    stopping = asyncio.create_task(cluster.stop(min(cluster.systems.keys() - {leader})))
    await asyncio.sleep(0.5)
    await cluster.run_on(leader, lambda system: append_all(system, 1))
    await stopping
    for number in range(60):
        await client.ref(f"blob/{number}", Blob).ask(bytes(30_000))
