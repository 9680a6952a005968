"""Overload: more commands than the state machine can apply, and when snapshots are due."""

import asyncio
from collections import Counter
from random import Random

import pytest

from casty import DistributedActorSystem, OverloadedError, testing
from casty.cli.main import main
from casty.raft_host.apply.backlog import MEMORY_BYTES_MAX
from casty.raft_host.apply.callback_applier import AHEAD_MAX
from casty.raft_host.apply.snapshotter import SNAPSHOT_BYTES
from tests.cluster.harness import cluster, until
from tests.compatibility.releases import DATA, Release, write_directory
from tests.raft_host.appliers import bench
from tests.raft_host.harness import raft_of


async def test_a_command_that_would_wait_too_long_is_refused() -> None:
    """COMMIT-4: The caller gets a definite error at once instead of an uncertain one later."""
    async with cluster(1) as (alone,):

        async def slowly(command: object) -> None:
            await asyncio.sleep(0.02)

        alone.set_apply_callback(slowly)
        for _ in range(3):
            assert await alone.append_command("a")
        calls = [asyncio.create_task(alone.append_command("b")) for _ in range(50)]
        await asyncio.sleep(0)
        with pytest.raises(OverloadedError, match=r"waiting for the apply callback, .* the timeout is 0.1 s"):
            await alone.append_command("c", timeout=0.1)
        assert await alone.append_command("d", timeout=None)
        assert await asyncio.gather(*calls) == [True] * 50
        assert raft_of(alone).log.last_index == 1 + 3 + 50 + 1
        assert await alone.append_command("e", timeout=1)


async def sleep_for(seconds: float) -> None:
    if seconds:
        await asyncio.sleep(seconds)


@pytest.mark.extended
async def test_under_lasting_overload_accepted_commands_succeed(virtual_time: None) -> None:
    """COMMIT-4: Excess commands are refused, so no caller is left with an unknown outcome."""
    outcomes = Counter[str]()

    async def repeat(system: DistributedActorSystem, start: float) -> None:
        await asyncio.sleep(start)
        for _ in range(4):
            try:
                await system.append_command(0.05, timeout=1)
                outcomes["done"] += 1
            except OverloadedError:
                outcomes["refused"] += 1
                await asyncio.sleep(0.5)
            except TimeoutError:
                outcomes["uncertain"] += 1

    async def load(system: DistributedActorSystem) -> None:
        for _ in range(30):
            await system.append_command(0.05)
        await asyncio.gather(*(repeat(system, number / 100) for number in range(40)))

    nodes = testing.Cluster()
    await nodes.start(3, lambda system: system.set_apply_callback(sleep_for))
    await nodes.run_on(await nodes.leader(), load)
    assert outcomes.keys() == {"done", "refused"}, outcomes
    assert outcomes["done"] > 40


@pytest.mark.parametrize("before", [[2.0], [2.0, 0.0] * 3, [0.2] * 5 + [0.0] * 30])
async def test_past_slow_commands_do_not_cause_fast_ones_to_be_refused(
    virtual_time: None, before: list[float]
) -> None:
    """COMMIT-4: One slow command does not count as overload, and fast commands correct the estimate."""

    async def load(system: DistributedActorSystem) -> None:
        for seconds in before:
            await system.append_command(seconds)
        assert all(await asyncio.gather(*(system.append_command(0.0) for _ in range(100))))

    nodes = testing.Cluster()
    await nodes.start(1, lambda system: system.set_apply_callback(sleep_for))
    await nodes.run_on("n1", load)


async def test_the_commands_that_wait_to_be_applied_are_bounded() -> None:
    """COMMIT-4: The backlog is limited in both count and bytes, whatever the callers' timeouts."""
    async with bench() as b:
        b.applier.check_overload(AHEAD_MAX + 1, None)  # nothing waits for a callback that is not there
        go = asyncio.Event()

        async def apply(command: object) -> None:
            await go.wait()

        b.applier.set_apply_callback(apply)
        b.applier.check_overload(AHEAD_MAX, None)
        with pytest.raises(OverloadedError, match="65,537 commands"):
            b.applier.check_overload(AHEAD_MAX + 1, None)
        b.commit(1, bytes(MEMORY_BYTES_MAX), "x")
        await until(lambda: b.applier.in_store.value == 2)
        with pytest.raises(OverloadedError, match=r"2 commands \(including 67,1.* bytes"):
            b.applier.check_overload(2, None)
        go.set()
        await b.applied(2)
        b.applier.check_overload(0, 0.0)


def test_a_snapshot_that_is_being_restored_does_not_count_as_waiting_commands(tmp_path):
    """COMMIT-4: The log of a restored cluster begins at a huge index, and no command precedes it."""
    assert main(["restore", str(Release(1, 8).backup), str(tmp_path / "data"), "--node-id", "n1"]) == 0
    files = {file.name: file.read_bytes() for file in (tmp_path / "data").iterdir()}
    seen = []

    async def restore_slowly(data):
        await asyncio.sleep(5)
        seen.append("the snapshot")

    async def check():
        write_directory(DATA, files)
        system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
        system.set_apply_callback(seen.append)
        system.set_snapshot_callbacks(lambda: b"", restore_slowly)
        async with system:
            await asyncio.sleep(2)
            assert system.health().reason.endswith("it is restoring a snapshot")
            assert await system.append_command("first", timeout=20)

    testing.run(check)
    assert seen == ["the snapshot", "first"]


async def test_members_take_their_snapshots_at_different_times() -> None:
    """SNAP-9: Each member randomizes its snapshot interval, so that disks of equal size do not fill up
    at the same moment.
    """
    made: list[list[int]] = []
    for seed in range(4):
        async with bench(snapshot_every=40, random=Random(seed)) as b:
            b.set_callbacks()
            for index in range(1, 121):
                b.commit(index, "x")
                await b.applied(index)
            await until(lambda: not b.applier.snapshotter.is_saving)
            made.append([index for index, _ in b.saved])
    assert len({tuple(each) for each in made}) > 1
    assert all(
        30 <= later - earlier <= 40 for each in made for earlier, later in zip([0, *each], each, strict=False)
    )


@pytest.mark.extended
async def test_snapshot_is_due_at_the_byte_threshold() -> None:
    """SNAP-9: The log's size in bytes also triggers a snapshot, but a large state is not rewritten for
    every large command.
    """
    async with bench(snapshot_every=1_000_000) as b:
        size = SNAPSHOT_BYTES // 4
        b.set_callbacks(create=lambda: bytes(2 * SNAPSHOT_BYTES))
        for index in range(1, 14):
            b.commit(index, bytes(size))
            await b.applied(index)
            await until(lambda: not b.applier.snapshotter.is_saving)
        assert [index for index, _ in b.saved] == [4, 12]
