"""Members whose store is larger than their memory limit."""

import asyncio
import errno
from collections.abc import Callable
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from casty import DistributedActorSystem, StoreFullError
from casty.monitoring.metrics import collect_node_metrics, measure
from casty.replicated.store import blocks, pager, sorted_file
from casty.replicated.store.sorted_file import CACHE_SHARE
from casty.storage.files import FileStorage
from casty.testing import Cluster
from casty.testing.sim.files import File
from tests.cluster.inside import node_parts
from tests.replicated.inside import store_of
from tests.replicated.scripts import STOP, Context, Do, Scripted, do, read, setup

pytestmark = pytest.mark.extended

LIMIT = 60_000
ACTORS = 30
GET = read(lambda self, ctx: self.rows["data"])


@pytest.fixture(autouse=True)
def tiny_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 200)
    monkeypatch.setattr(sorted_file, "CACHE_BYTES", 0)
    monkeypatch.setattr(sorted_file, "CACHE_SHARE", 0)
    monkeypatch.setattr(pager, "STEP_KEYS", 1)


def value_of(key: int) -> bytes:
    return b"<%03d>" % key * 1000


def put(value: bytes) -> Do:
    return do(lambda self, ctx: self.rows.update({"data": value}))


async def fill(system: DistributedActorSystem) -> None:
    for key in range(ACTORS):
        await system.ref(f"it/{key}", Scripted).ask(put(value_of(key)))
        await asyncio.sleep(0.05)


async def check_values(system: DistributedActorSystem) -> None:
    for key in range(ACTORS):
        assert await system.ref(f"it/{key}", Scripted).ask(GET, timeout=30) == value_of(key)


async def check_paged_and_equal(cluster: Cluster) -> None:
    await asyncio.sleep(2)
    maps = [store_of(system).data for system in cluster.systems.values()]
    assert all(data.is_paged and data.size < LIMIT for data in maps)
    assert len({tuple(data.items(b"", b"\xff")) for data in maps}) == 1


def files_of(cluster: Cluster, node: str, suffix: str) -> dict[str, File]:
    host = cluster.computers.hosts[cluster.computers.names.index(node)]
    return {name: file for name, file in host.disk.files.cached_names.items() if name.endswith(suffix)}


def damage_value(cluster: Cluster, node: str, key: int) -> str:
    """Corrupt an actor's row in a member's snapshot, and return the name of the file."""
    [(name, file)] = files_of(cluster, node, ".snap").items()
    file.cached = file.cached.replace(value_of(key), value_of(999))
    cluster.computers.hosts[cluster.computers.names.index(node)].disk.has_failed = True
    return name


async def test_store_outgrows_its_limit(cluster: Cluster) -> None:
    """[ACTOR-104] Paging also works on a member that installs a snapshot, and after restarts."""
    system = await cluster.start(3, setup, max_store_size=LIMIT, kept_entries=0)
    await cluster.kill("n3")
    await fill(system)
    for node in ("n3", "n2", "n1"):
        await cluster.restart(node)
    await check_values(system)
    await check_paged_and_equal(cluster)


async def test_small_store_stays_in_memory(cluster: Cluster) -> None:
    """[ACTOR-104]"""
    await fill(await cluster.start(1, setup, snapshot_every=10))
    await cluster.restart("n1")
    assert files_of(cluster, "n1", ".snap")
    assert not files_of(cluster, "n1", ".idx")
    assert not store_of(cluster.systems["n1"]).data.is_paged


async def test_paging_loses_no_concurrent_write(cluster: Cluster) -> None:
    """[ACTOR-104] Rows are added and ranges deleted while snapshots are saved and batches are in flight."""
    system = await cluster.start(3, setup, max_store_size=LIMIT, snapshot_every=5)
    await fill(system)
    append = do(lambda self, ctx: self.rows.setdefault(len(self.rows), len(self.rows)))

    async def work(seed: int) -> None:
        random = Random(seed)
        ref = system.ref(f"it/worker{seed}", Scripted)
        for _ in range(6):
            calls = []
            for _ in range(8):
                calls.append(asyncio.ensure_future(ref.ask(append)))
                await asyncio.sleep(random.uniform(0, 0.003))
            assert await asyncio.gather(*calls) == list(range(8))
            await ref.ask(STOP)

    await asyncio.gather(*map(work, range(4)))
    await check_paged_and_equal(cluster)


def with_bare_callback(system: DistributedActorSystem) -> None:
    setup(system)
    system.set_apply_callback(lambda command: None)


@pytest.mark.parametrize(
    ("prepare", "options", "reason"),
    [
        (setup, {"persistence_dir": None}, "no persistence_dir"),
        (setup, {"snapshot_every": None}, "snapshot_every=None"),
        (with_bare_callback, {}, "set_snapshot_callbacks"),
    ],
)
async def test_member_that_cannot_page_says_why(
    cluster: Cluster,
    caplog: pytest.LogCaptureFixture,
    prepare: Callable[[DistributedActorSystem], None],
    options: dict[str, Any],
    reason: str,
) -> None:
    """[ACTOR-104]"""
    system = await cluster.start(1, prepare, max_store_size=LIMIT, **options)
    with pytest.raises(StoreFullError):
        await fill(system)
    await asyncio.sleep(2)
    assert any("is full" in line and reason in line for line in caplog.messages)


async def test_bad_index_is_rebuilt(cluster: Cluster) -> None:
    """[ACTOR-105]"""
    system = await cluster.start(1, setup, max_store_size=LIMIT)
    await fill(system)
    await cluster.kill("n1")
    [(name, index)] = files_of(cluster, "n1", ".idx").items()
    index.cached = index.cached.replace(b"it/1", b"it/9")
    await cluster.restart("n1")
    await check_values(system)
    assert files_of(cluster, "n1", ".idx")[name].cached != index.cached


async def test_index_that_cannot_be_saved_is_rebuilt_at_the_next_start(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-105] Until then, the member pages with the index that it has in memory."""

    def fail(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(FileStorage, "save_index", fail)
        system = await cluster.start(1, setup, max_store_size=LIMIT)
        await fill(system)
        await check_paged_and_equal(cluster)
        await cluster.kill("n1")
    assert "cannot save the index, so the next start will rebuild it" in caplog.text
    assert not files_of(cluster, "n1", ".idx")
    await cluster.restart("n1")
    await check_values(system)
    assert files_of(cluster, "n1", ".idx")


def swallow_errors(self: Scripted, ctx: Context) -> object:
    try:
        return self.rows["data"]
    except Exception:
        return "wrong"


@pytest.mark.parametrize("kind", [do, read])
async def test_bad_block_stops_only_its_member(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, kind: Callable[..., Any]
) -> None:
    """[ACTOR-105] Another member answers, although `receive` catches the error."""
    system = await cluster.start(3, setup, max_store_size=LIMIT)
    await fill(system)
    leader = await cluster.leader()
    name = damage_value(cluster, leader, 3)
    assert await system.ref("it/3", Scripted).ask(kind(swallow_errors), timeout=30) == value_of(3)
    await check_values(system)
    assert leader not in cluster.systems
    assert any(f"{name}: corrupt" in line and "casty members replace" in line for line in caplog.messages)
    assert "bug in Casty" not in caplog.text
    assert not files_of(cluster, leader, ".idx")


@pytest.mark.parametrize("key", [3, 100], ids=["applying", "saving"])
async def test_bad_block_stops_a_follower(cluster: Cluster, key: int) -> None:
    """[ACTOR-105] The damage never reaches a new snapshot."""
    system = await cluster.start(3, setup, max_store_size=LIMIT)
    await fill(system)
    follower = next(name for name, each in cluster.systems.items() if not each.is_leader)
    name = damage_value(cluster, follower, 3)
    await system.ref(f"it/{key}", Scripted).ask(put(bytes(LIMIT // 2)))
    await check_paged_and_equal(cluster)
    assert follower not in cluster.systems
    assert list(files_of(cluster, follower, ".snap")) == [name]


async def test_metrics_outlive_the_file(cluster: Cluster) -> None:
    """Metrics may still be scraped after the node has stopped."""
    system = await cluster.start(3, setup, max_store_size=LIMIT)
    await fill(system)
    leader = await cluster.leader()
    parts = node_parts(cluster.systems[leader])
    measure(parts.node.registry, parts)
    damage_value(cluster, leader, 3)
    await system.ref("it/3", Scripted).ask(put(b""), timeout=30)
    assert not collect_node_metrics(parts)["node_ready"]


async def test_block_cache_grows_with_the_memory_limit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two actors fit in a quarter of the limit, so queries soon stop reading their blocks."""
    monkeypatch.setattr(sorted_file, "CACHE_SHARE", CACHE_SHARE)
    monkeypatch.setattr(sorted_file, "SHRINK_BYTES", 1000)
    system = await cluster.start(1, setup, max_store_size=LIMIT)
    await fill(system)
    await check_paged_and_equal(cluster)
    for _ in range(4):
        with patch.object(blocks.Block, "decode", autospec=True, side_effect=blocks.Block.decode) as decode:
            for key in (0, 1):
                assert await system.ref(f"it/{key}", Scripted).ask(GET) == value_of(key)
    assert decode.call_count == 0
