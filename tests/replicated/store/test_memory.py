"""A store at its memory limit waits for a snapshot, but only if one can be expected."""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from casty import DistributedActorSystem, StoreFullError
from casty.base import platform
from casty.base.sorted_map import KEY_BYTES
from casty.monitoring.diagnosis import conclusions
from casty.monitoring.report import State
from casty.monitoring.survey import survey
from casty.raft.types import Index
from casty.raft_host.apply import applier
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.raft_host.disk.snapshot_files import SnapshotFiles
from casty.replicated.leader.write_pacer import WritePacer
from casty.replicated.store import pager
from casty.replicated.store.state_machine import FlushProgress
from casty.testing import Cluster
from tests.cluster.inside import node_parts
from tests.raft_host.appliers import batch, bench
from tests.replicated.inside import store_of
from tests.replicated.scripts import STOP, Scripted, do, setup

LIMIT = 200_000
SIZE = 10_000


async def write(system: DistributedActorSystem, keys: Iterable[int], byte: bytes = b"a") -> None:
    put = do(lambda self, ctx: self.rows.update(data=byte * SIZE))
    await asyncio.gather(*(system.ref(f"it/{key}", Scripted).ask(put, timeout=100) for key in keys))


class Saves:
    """A patch that makes snapshots hang, fail or slow down on chosen members."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.hanging: set[str] = set()
        self.failing: set[str] = set()
        self.bytes_per_second: dict[str, float] = {}
        savers: dict[SnapshotData, str] = {}
        original_chunks = SnapshotData._chunks
        original = SnapshotFiles.save

        def chunks(data: SnapshotData, *rest: Any) -> Iterator[bytes]:
            name = savers.pop(data)
            for chunk in original_chunks(data, *rest):
                for start in range(0, len(chunk), SIZE):  # scale the chunks down with the store
                    if name in self.bytes_per_second:
                        platform.current().event().wait(SIZE / self.bytes_per_second[name])
                    if name in self.failing:
                        raise OSError("no space")
                    yield chunk[start : start + SIZE]

        async def save(files: SnapshotFiles, index: Index, data: SnapshotData, *rest: Any) -> bool:
            name = files._node.identity.node_id
            while name in self.hanging:
                await asyncio.sleep(0.1)
            if name in self.failing:
                raise OSError("no space")
            savers[data] = name
            return await original(files, index, data, *rest)

        monkeypatch.setattr(SnapshotData, "_chunks", chunks)
        monkeypatch.setattr(SnapshotFiles, "save", save)


def member(cluster: Cluster, *, leads: bool) -> str:
    return next(name for name, each in cluster.systems.items() if each.is_leader == leads)


@pytest.mark.extended
@pytest.mark.parametrize("leads", [True, False])
async def test_a_slow_snapshot_delays_writes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    """[ACTOR-91], REQUEST-10: Memory stays bounded, leases are renewed, and a slow follower delays
    only itself.
    """
    saves = Saves(monkeypatch)
    system = await cluster.start(3, setup, max_store_size=LIMIT)
    slow = member(cluster, leads=leads)
    store = store_of(cluster.systems[slow])
    saves.hanging.add(slow)
    async with system.lease("x", duration=2):
        writing = asyncio.ensure_future(write(system, range(100)))
        await asyncio.sleep(6)
        assert writing.done() != leads
        assert LIMIT <= store.data.size < (1.2 if leads else 2.4) * LIMIT  # a batch is applied as a whole
        assert "writes wait for its snapshot" in " ".join(conclusions(await survey(node_parts(system)), ""))
        asyncio.get_running_loop().call_later(0.1, saves.hanging.clear)
        assert not (await survey(node_parts(system))).problems  # a wait that ends at once needs no action
        await writing
    await asyncio.sleep(2)
    assert store.data.size < LIMIT < 100 * SIZE < store.data.total_bytes
    assert not (await survey(node_parts(system))).problems


@pytest.mark.slow
@pytest.mark.parametrize("event", ["none", "slower followers", "early snapshot", "failed snapshot"])
async def test_an_import_does_not_stop_other_writes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """[ACTOR-91] A snapshot takes at least 8 seconds, but each small write takes less than 2 seconds."""
    limit = 3 * LIMIT
    saves = Saves(monkeypatch)
    system = await cluster.start(3, setup, max_store_size=limit)
    await write(system, range(160))
    for name in cluster.systems:
        await cluster.run_on(name, lambda node: node.create_snapshot())
        saves.bytes_per_second[name] = (5 if event == "slower followers" else 20) * SIZE
    leader = await cluster.leader()
    saves.bytes_per_second[leader] = 20 * SIZE

    async def import_data() -> None:
        await asyncio.sleep(0.5)
        for key in range(160, 260):
            await write(system, [key])

    async def disturb() -> None:
        await asyncio.sleep(0.3)
        if event == "early snapshot":
            await cluster.run_on(leader, lambda node: node.create_snapshot())
        await asyncio.sleep(3)
        assert (await survey(node_parts(system))).problems[leader] is State.STORE_WAITING
        if event == "failed snapshot":
            saves.failing.add(leader)

    async with cluster.connect() as client:
        importing = asyncio.gather(import_data(), disturb())
        while not importing.done():
            await client.ref("it/small", Scripted).ask(do(lambda self, ctx: self.rows.update(a=1)), timeout=2)
            assert all(store_of(each).data.size < 1.2 * limit for each in cluster.systems.values())
            await asyncio.sleep(0.5)
    saves.bytes_per_second.clear()
    if event == "failed snapshot":
        with pytest.raises(StoreFullError):
            await importing
        saves.failing.clear()
        await asyncio.sleep(5)
        await import_data()
    else:
        await importing
    await asyncio.sleep(3)
    assert not (await survey(node_parts(system))).problems


@pytest.mark.parametrize("freed_share", [0.1, 0.5])
def test_new_leader_spreads_its_remaining_memory_over_the_snapshot(freed_share: float) -> None:
    """[ACTOR-91] A new leader accepts writes even if, as a follower, it used more memory than pacing allows."""
    pacer = WritePacer(0.9, FlushProgress(freed_share, done=0.2))
    shares = [pacer.allowed_share(FlushProgress(freed_share, done)) for done in (0.2, 0.6, 1.0)]
    assert shares == pytest.approx([0.9, 0.95, 1.0])


@pytest.mark.slow
@pytest.mark.parametrize("leads", [True, False])
async def test_failing_snapshots_make_the_store_full(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    """[ACTOR-91], REQUEST-10: Overwrites are bounded too, deletes still work, and the store recovers without
    intervention.
    """
    saves = Saves(monkeypatch)
    system = await cluster.start(3, setup, max_store_size=LIMIT)
    await write(system, range(100))
    broken = member(cluster, leads=leads)
    saves.failing.add(broken)

    async def overwrite() -> None:
        for key in range(100):
            await write(system, [key], b"b")
            await asyncio.sleep(0.2)

    with pytest.raises(StoreFullError, match=f"on {broken};"):
        await overwrite()
    assert 1.8 * LIMIT < store_of(cluster.systems[broken]).data.size < 2.5 * LIMIT
    await system.ref("it/70", Scripted).ask(STOP)
    report = await survey(node_parts(system))
    assert report.problems == {broken: State.STORE_FULL}
    assert "because its last snapshot failed" in " ".join(conclusions(report, ""))
    saves.failing.clear()
    await asyncio.sleep(pager.RETRY_SECONDS_MAX + 3)
    await write(system, range(100, 130))


@pytest.mark.extended
async def test_a_full_store_does_not_wait_for_the_apply_callback(cluster: Cluster) -> None:
    """[ACTOR-74] A full store refuses writes without waiting for the apply callback that is blocking its
    snapshot.
    """
    is_blocked = True

    async def apply(*arguments: object) -> None:
        while is_blocked:
            await asyncio.sleep(0.1)

    async def set_callbacks(node: DistributedActorSystem) -> None:
        node.set_apply_callback(apply)
        node.set_snapshot_callbacks(bytes, lambda data: None)

    system = await cluster.start(1, setup, max_store_size=LIMIT)
    await cluster.run_on("n1", set_callbacks)
    command = asyncio.ensure_future(cluster.run_on("n1", lambda node: node.append_command("a", timeout=100)))
    await asyncio.sleep(1)
    async with asyncio.timeout(2):
        with pytest.raises(StoreFullError):
            await write(system, range(40))
        await write(system, [0], b"b")
    is_blocked = False
    await command
    await write(system, range(60))


@pytest.mark.extended
async def test_paged_store_bounds_the_changes_kept_in_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pager, "REPLAY_BYTES_MAX", 2 * SIZE)
    system = await cluster.start(1, setup, max_store_size=LIMIT)
    await write(system, range(30))
    for key in range(5):
        await write(system, [key], b"b")
        await asyncio.sleep(2)
        assert store_of(cluster.systems["n1"]).data.size < 2 * SIZE


@pytest.mark.extended
async def test_a_paged_map_knows_its_total_size(cluster: Cluster) -> None:
    """REQUEST-10."""
    await write(await cluster.start(1, setup, max_store_size=LIMIT), range(60))
    with store_of(cluster.systems["n1"]).data.copy() as data:
        keys = [key for key, value in data.items(b"", b"\xff") if len(value) >= SIZE]
        for key in keys[::3] * 2:
            data.set(key, None)
        data.delete(keys[10], keys[40])
        exact = sum(len(key + value) + KEY_BYTES for key, value in data.items(b"", b"\xff"))
        assert data.is_paged
        assert data.total_bytes == pytest.approx(exact, rel=0.01)


async def test_entries_are_applied_in_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "YIELD_SECONDS", 0)
    async with bench() as made:
        commands: list[object] = []
        made.set_callbacks(lambda command, position: commands.append(command))
        outcomes = made.commit(1, batch(0, 1), "a", batch(1, 2), "b", batch(2, 3))
        for index in range(1, 5):
            assert made.applier.in_store.value == index
            await asyncio.sleep(0)
        assert all(await asyncio.gather(*outcomes))
        assert commands == ["a", "b"]
