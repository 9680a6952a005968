"""The store's memory quota, on members that cannot page."""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from random import Random

import psutil
import pytest

from casty import DistributedActorSystem, Job, StoreFullError
from casty.base.memory import memory_bytes
from casty.base.sorted_map import KEY_BYTES, SortedMap, end_of
from casty.monitoring.diagnosis import conclusions
from casty.monitoring.report import State
from casty.monitoring.survey import survey
from casty.replicated.store.keys import REPLIES
from casty.replicated.store.state_machine import CHUNK_BYTES, Store
from casty.testing import Cluster
from tests.cluster.inside import node_parts
from tests.network.inside import node_of
from tests.replicated.inside import RawClient, store_of
from tests.replicated.scripts import NOTES, STOP, Do, Scripted, do, echo, note, setup

LIMIT = 200_000
SIZE = 10_000


@dataclass(frozen=True)
class Chore(Job[None]):
    number: int


def put(size: int = SIZE) -> Do:
    return do(lambda self, ctx: self.rows.update(data=bytes(size)))


async def fill(system: DistributedActorSystem) -> None:
    with pytest.raises(StoreFullError, match="delete data, or raise max_store_size"):
        await asyncio.gather(*(system.ref(f"it/{key}", Scripted).ask(put()) for key in range(100)))
    await asyncio.sleep(2)


@pytest.mark.extended
async def test_full_store_admits_transactions_that_add_no_bytes(cluster: Cluster) -> None:
    """[ACTOR-91], REQUEST-10: A burst exceeds the limit by at most one transaction, and deleting data ends the
    refusals.
    """
    system = await cluster.start(3, setup, max_store_size=LIMIT, snapshot_every=None)
    waiting, first = system.ref("it/waiting", Scripted), system.ref("it/0", Scripted)
    await waiting.ask(do(lambda self, ctx: self.rows.update(timer=ctx.send_after(5, note("x" * 1000)))))
    await fill(system)
    data = store_of(cluster.systems["n1"]).data
    # The refusals are stored as replies, beyond the limit. Where the last transaction ends depends on what else
    # the store holds, such as the name collisions among all imported tests.
    replies = sum(KEY_BYTES + len(key) + len(value) for key, value in data.items(REPLIES, end_of(REPLIES)))
    assert data.size >= LIMIT
    assert data.size - replies < LIMIT + 1.1 * SIZE
    many_keys = do(lambda self, ctx: self.rows.update(dict.fromkeys(map(str, range(200))), data=b""))
    async with cluster.connect() as new:
        for growth in (put(SIZE + 1), echo(bytes(SIZE)), many_keys):
            with pytest.raises(StoreFullError) as caught:
                await new.ref("it/0", Scripted).ask(growth)
            assert caught.value.effect == "no"
        await first.ask(put())
        async with new.lease("x", duration=1):
            await asyncio.sleep(5)
        assert await waiting.ask(NOTES) == []
        for key in range(5):
            await new.ref(f"it/{key}", Scripted).ask(STOP)
    await first.ask(put())
    await asyncio.sleep(2)
    assert await waiting.ask(NOTES) == ["x" * 1000]


@pytest.mark.extended
@pytest.mark.usefixtures("no_name_collisions")
async def test_lowest_max_store_size_among_members_applies(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-91], REQUEST-10: A member's limit applies even while it is down, until it is removed.

    A warning comes first.
    """
    system = await cluster.start(3, setup, snapshot_every=None)
    small = next(name for name, each in cluster.systems.items() if not each.is_leader)
    assert node_of(cluster.systems[small]).options.max_store_size == 1 << 38  # on every real machine
    cluster.computers._options["max_store_size"] = LIMIT  # for one node
    await cluster.restart(small)
    await system.ref("it/large", Scripted).ask(put(LIMIT * 9 // 10))
    await asyncio.sleep(2)
    assert (await survey(node_parts(system))).problems == {small: State.STORE_LOW}
    assert f"the store of {small} is nearly full" in caplog.text
    await fill(system)
    report = await survey(node_parts(system))
    assert (report.problems, report.exit_status) == ({small: State.STORE_FULL}, 2)
    assert "--max-store-size" in "".join(conclusions(report, ""))
    await cluster.kill(small)
    await asyncio.sleep(10)
    with pytest.raises(StoreFullError, match=f"195.3 KiB on {small};"):
        await system.ref("it/new", Scripted).ask(put())
    await system.change_members(remove=[small])
    await asyncio.sleep(2)
    await system.ref("it/new", Scripted).ask(put())


@pytest.mark.extended
async def test_a_backlog_that_fills_the_store_drains(cluster: Cluster) -> None:
    """[ACTOR-91], REQUEST-10."""
    system, done = await cluster.start(3, setup, max_store_size=LIMIT, snapshot_every=None), list[int]()
    ref, enqueued = system.ref("it/owner", Scripted), 0
    enqueue = do(lambda self, ctx: [ctx.enqueue(Chore(number)) for number in range(20)] and None)
    while store_of(cluster.systems[await cluster.leader()]).data.size < LIMIT:
        await ref.ask(enqueue)
        enqueued += 20
    with pytest.raises(StoreFullError):
        await ref.ask(enqueue)
    cluster.worker(Chore, lambda job, ctx: done.append(job.number))
    await asyncio.sleep(30)
    assert len(done) == enqueued
    await ref.ask(put(LIMIT // 2))


def test_sorted_map_tracks_its_size() -> None:
    random, data = Random(0), SortedMap()
    data.extend([number.to_bytes(2) for number in range(3000)], [b"first"] * 3000)
    for step in range(3000):
        start = random.randrange(3000)
        if step % 300 == 299:
            data = data.copy()
            data.delete(start.to_bytes(2), (start + random.randrange(1, 1000)).to_bytes(2))
            assert data.size == sum(len(key + value) + KEY_BYTES for key, value in data.items(b"", b"\xff"))
        elif step % 3:
            data.set(start.to_bytes(2), bytes(random.randrange(9)))
        else:
            data.set(start.to_bytes(2), None)


def test_a_snapshot_copies_large_values_one_by_one() -> None:
    store, restored = Store(), Store()
    store.revision = bytes(16)
    for key in range(10):
        store.data.set(bytes([key]), bytes(CHUNK_BYTES // 2))
    chunks = list(store.snapshot() or ())
    assert max(map(len, chunks)) < CHUNK_BYTES
    restored.load(iter(chunks))()
    assert restored.data.size == store.data.size


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        (None, {}, None),
        ("0::/", {"memory.max": "max"}, None),
        ("0::/", {"memory.max": "5000"}, 5000),
        ("0::/a/b", {"a/memory.max": "4000", "a/b/memory.max": "5000"}, 4000),
        ("4:memory:/docker/x\n3:cpu:/\n0::/", {"memory/memory.limit_in_bytes": "3000"}, 3000),
        ("4:memory:/a", {"memory/a/memory.limit_in_bytes": "9223372036854771712"}, None),
    ],
)
def test_memory_size_is_the_cgroup_limit_or_else_physical_memory(
    tmp_path: Path, groups: str | None, files: dict[str, str], expected: int | None
) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": groups} if groups else {}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_bytes(tmp_path) == (expected or psutil.virtual_memory().total)


@pytest.mark.extended
async def test_leases_cannot_fill_the_memory(cluster: Cluster) -> None:
    """[ACTOR-91], REQUEST-10."""
    system = await cluster.start(3, setup, max_store_size=LIMIT, snapshot_every=None)
    await fill(system)
    async with cluster.connect() as client:
        answers = [await RawClient(client).take(f"{number:0200}", 3_600_000) for number in range(100)]
    assert str(answers[-1]).startswith("$StoreFullError")
    assert store_of(cluster.systems["n1"]).data.size < 1.2 * LIMIT
