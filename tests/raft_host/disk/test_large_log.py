"""When the log outgrows its memory budget, nodes read old entries from disk."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from casty import DistributedActorSystem, StorageError
from casty.base.disk import Sizes
from casty.raft.options import Options
from tests.cluster.harness import BOUND, Recorder, cluster, durable, leader_of, node, others, until
from tests.network.inside import identity_of, node_of
from tests.raft_host.harness import raft_of

COMMANDS = 150
DATA = "x" * 200


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep only about ten commands in memory, and use small log segments."""
    monkeypatch.setattr("casty.node.options.Options", partial(Options, log_memory_bytes=3000))
    monkeypatch.setattr("casty.storage.files.DEFAULT_SIZES", Sizes(20_000, 1000, 2000))


async def append(leader: DistributedActorSystem, first: int = 0) -> list[list[object]]:
    commands: list[list[object]] = [[number, DATA] for number in range(first, first + COMMANDS)]
    for command in commands:
        assert await leader.append_command(command, timeout=BOUND)
    return commands


def on_disk(system: DistributedActorSystem) -> int:
    """Return the number of log entries that the node has on disk but not in memory."""
    raft = raft_of(system)
    return raft.log.memory_base - raft.log.base_index


@pytest.mark.extended
async def test_a_follower_that_was_away_gets_old_entries_from_the_disk(tmp_path: Path) -> None:
    """STORE-22, PERSIST-1, LEADER-5: There is no snapshot, so the leader must read the entries from
    its disk.
    """
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await leader_of(nodes)
        away = others(nodes, leader)[0]
        name = identity_of(away).node_id
        await away.shutdown()
        commands = await append(leader)
        assert on_disk(leader) > COMMANDS // 2
        back = node(leader, persistence_dir=tmp_path / name)
        machine = Recorder(back)
        async with back:
            await until(lambda: machine.commands == commands)


@pytest.mark.slow
async def test_after_a_restart_a_log_larger_than_memory_is_applied(tmp_path: Path) -> None:
    """STORE-23, COMMIT-3: Every node applies the whole log in order."""
    async with cluster(each=durable(tmp_path)) as nodes:
        commands = await append(await leader_of(nodes))
    async with cluster(each=durable(tmp_path)) as nodes:
        machines = [Recorder(each) for each in nodes]
        assert min(map(on_disk, nodes)) > COMMANDS // 2
        await until(lambda: all(machine.commands == commands for machine in machines))
        commands += await append(await leader_of(nodes), COMMANDS)
        await until(lambda: all(machine.commands == commands for machine in machines))


@contextlib.asynccontextmanager
async def in_a_task(system: DistributedActorSystem) -> AsyncIterator[DistributedActorSystem]:
    """Run a node in a separate task, so that its storage failure does not cancel the test."""
    started, may_end = asyncio.Event(), asyncio.Event()

    async def run() -> None:
        with contextlib.suppress(StorageError):
            async with system:
                started.set()
                await may_end.wait()

    task = asyncio.create_task(run())
    await started.wait()
    try:
        yield system
    finally:
        may_end.set()
        await task


@pytest.mark.extended
async def test_a_leader_that_cannot_read_its_old_entries_lets_another_lead(tmp_path: Path) -> None:
    """STORE-24, PERSIST-4: Raft stops on the old leader, and the follower gets the entries from
    another member.
    """
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[DistributedActorSystem] = []
        for number in range(3):
            each = node(*nodes[:1], node_id=f"n{number}", persistence_dir=tmp_path / f"n{number}")
            nodes.append(await stack.enter_async_context(in_a_task(each)))
        leader = await leader_of(nodes)
        away, third = others(nodes, leader)
        name = identity_of(away).node_id
        await away.shutdown()
        commands = await append(leader)
        damaged = tmp_path / identity_of(leader).node_id / "0000000001.log"
        content = bytearray(damaged.read_bytes())
        content[len(content) // 2] ^= 1
        damaged.write_bytes(content)
        back = node(leader, third, persistence_dir=tmp_path / name)
        machine = Recorder(back)
        async with back:
            await until(lambda: machine.commands == commands)
        assert "cannot be read: corrupt at offset" in str(node_of(leader).failure.error)
