"""A disk error stops Raft on that node and fails all in-flight calls."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from casty import CommitUncertainError, StorageError, UnusableStorageError
from casty.storage.files import FileStorage
from casty.storage.memory import MemoryStorage
from tests.cluster.harness import BOUND, Cart, cluster, durable, node, until, within
from tests.network.inside import node_of
from tests.support import thread_event


class Failing:
    """A switch that makes every storage write fail once `on` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, kind: type) -> None:
        self.on = False
        write = kind.write

        def failing(store: Any, writes: Any) -> None:
            if self.on:
                raise StorageError("the disk is on fire")
            write(store, writes)

        monkeypatch.setattr(kind, "write", failing)


@pytest.mark.parametrize("kind", [FileStorage, MemoryStorage])
async def test_a_disk_error_ends_the_block_and_all_inflight_calls(
    kind: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PERSIST-4: The `async with` block and the calls in flight raise the error, and nothing more is
    acknowledged.
    """
    disk = Failing(monkeypatch, kind)
    directory = tmp_path / "d" if kind is FileStorage else None
    begun: list[asyncio.Task[bool]] = []
    alone = node(size=1, node_id="n1", persistence_dir=directory)
    with pytest.raises(StorageError, match="on fire"):  # noqa: PT012 (the block is what raises)
        async with alone:
            await alone.wait_ready(BOUND)
            disk.on = True
            begun.append(asyncio.create_task(alone.append_command("x", timeout=None)))
            begun.append(asyncio.create_task(alone.append_command("y", timeout=None)))
            await asyncio.sleep(BOUND)
    for call in begun:
        with pytest.raises(
            CommitUncertainError, match=r"may still be committed; Raft has stopped .* on fire.* retry only if"
        ):
            await call
    assert not alone.is_leader
    with pytest.raises(StorageError):
        await alone.append_command("z")


async def test_a_disk_error_ends_serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """PERSIST-4."""
    disk = Failing(monkeypatch, FileStorage)
    disk.on = True
    alone = node(size=1, persistence_dir=tmp_path / "d")
    with pytest.raises(StorageError, match="on fire"):
        await within(alone.serve())


async def test_disk_error_does_not_mask_an_exception_from_the_async_with_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PERSIST-4: After a disk error, the block's own exception or an outside cancellation still
    propagates.
    """
    disk = Failing(monkeypatch, FileStorage)
    disk.on = True
    with pytest.raises(LookupError):  # noqa: PT012 (the block is what raises)
        async with node(size=1, persistence_dir=tmp_path / "d") as alone:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(BOUND)
            assert node_of(alone).failure.error is not None
            raise LookupError
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0

    async def block() -> None:
        async with node(size=1, persistence_dir=tmp_path / "d") as alone:
            await until(lambda: node_of(alone).failure.error is not None)

    with pytest.raises(StorageError):
        await block()

    async def cancelled() -> None:
        async with node(size=1, persistence_dir=tmp_path / "d"):
            task = asyncio.current_task()
            assert task is not None
            try:
                await asyncio.sleep(BOUND)
            except asyncio.CancelledError:
                task.cancel()  # a cancellation from outside
                raise

    running = asyncio.create_task(cancelled())
    with pytest.raises(asyncio.CancelledError):
        await running
    assert running.cancelled()


async def test_a_snapshot_that_cannot_be_saved_does_not_end_raft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SNAP-9: Raft continues if saving a snapshot fails, because nothing depends on that snapshot yet."""
    save, is_full = FileStorage.save_snapshot, True

    def saving(store: FileStorage, *snapshot: Any) -> Any:
        if is_full:
            raise OSError(28, "no space left on device")
        return save(store, *snapshot)

    monkeypatch.setattr(FileStorage, "save_snapshot", saving)
    async with cluster(1, each=durable(tmp_path)) as (alone,):
        Cart(alone)
        assert await alone.append_command({"key": "k", "value": 1})
        with pytest.raises(OSError, match="no space left"):
            await alone.create_snapshot()
        assert await alone.append_command({"key": "k", "value": 2})
        is_full = False
        assert await alone.create_snapshot()


async def test_create_snapshot_returns_only_when_the_snapshot_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The call waits for the disk write, as launch.md requires of `$raft`, even if a concurrent call is
    cancelled.
    """
    write = FileStorage.write
    begun = thread_event()
    go_on = thread_event()

    def slow(store: FileStorage, writes: Any) -> None:
        if any(each.snapshot is not None for each in writes):
            begun.set()
            go_on.wait(BOUND)
        write(store, writes)

    monkeypatch.setattr(FileStorage, "write", slow)
    async with cluster(1, each=durable(tmp_path)) as (alone,):
        Cart(alone)
        assert await alone.append_command({"key": "k", "value": 1})
        call, other = (asyncio.create_task(alone.create_snapshot()) for _ in range(2))
        await until(begun.is_set)
        other.cancel()
        for _ in range(20):
            await asyncio.sleep(0)
        assert not call.done()
        go_on.set()
        assert await within(call)


async def test_a_node_does_not_start_with_an_unusable_directory(tmp_path: Path) -> None:
    """PERSIST-5: A directory that is in use or belongs to another node is refused.

    Its lock lasts as long as its process.
    """
    async with node(size=1, node_id="a", persistence_dir=tmp_path / "d"):
        with pytest.raises(UnusableStorageError):
            await node(size=1, persistence_dir=tmp_path / "d").serve()
    other = node(size=1, node_id="b", persistence_dir=tmp_path / "d")
    with pytest.raises(UnusableStorageError, match="b"):
        await other.serve()
    starting = asyncio.create_task(node(size=1, persistence_dir=tmp_path / "d").serve())
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    async with asyncio.timeout(BOUND):
        while True:
            try:
                async with node(size=1, persistence_dir=tmp_path / "d") as again:
                    assert again.node_id == "a"
                    break
            except UnusableStorageError:
                await asyncio.sleep(0.01)  # the thread that opened it for the cancelled start is closing it
