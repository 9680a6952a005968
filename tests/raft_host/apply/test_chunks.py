"""Snapshots in chunks: no node holds a whole snapshot in memory (ACTOR-36)."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from casty import DistributedActorSystem, StorageError
from casty.raft.types import ClusterId, Configuration, Index, NodeId, Snapshot, Term
from casty.raft_host.apply import snapshot_format
from casty.replicated.store.state_machine import Store
from casty.storage.files import FileStorage
from tests.cluster.harness import BOUND, append, node, set_core_options, until, within
from tests.raft_host.appliers import batch, bench, states_in
from tests.raft_host.harness import raft_of

CHUNK = 1000


class Lines:
    """A state machine that stores commands as lines in a file, and records which threads call it."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(b"")
        self.path = path
        self.threads: dict[str, list[threading.Thread]] = {"snapshot": [], "restore": []}

    def apply(self, command: str) -> None:
        with self.path.open("a", newline="\n") as file:
            file.write(f"{command}\n")

    def snapshot(self) -> Iterator[bytes]:
        end = self.path.stat().st_size  # later commands only append
        with self.path.open("rb") as file:
            while file.tell() < end:
                self.threads["snapshot"].append(threading.current_thread())
                yield file.read(min(CHUNK, end - file.tell()))

    def restore_chunks(self, chunks: Iterator[bytes]) -> None:
        self.threads["restore"].append(threading.current_thread())
        with self.path.open("wb") as file:
            for chunk in chunks:
                file.write(chunk)


def member(
    directory: Path, machine: Lines, *seeds: DistributedActorSystem, **options: Any
) -> DistributedActorSystem:
    """Create a node that sends snapshots in small chunks."""
    made = node(*seeds, size=1, persistence_dir=directory, **options)
    set_core_options(made, chunk_bytes_max=CHUNK)
    made.set_apply_callback(machine.apply)
    made.set_snapshot_callbacks(machine.snapshot, machine.restore_chunks, chunks=True)
    return made


@pytest.mark.extended
async def test_a_new_member_gets_the_state_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ACTOR-36, SNAP-8: The snapshot is read, sent, written and restored in chunks, including after
    a restart.
    """
    sizes: list[int] = []
    read = FileStorage.read_chunk

    def reading(store: FileStorage, snapshot: Any, offset: int, size: int) -> bytes:
        sizes.append(size)
        return read(store, snapshot, offset, size)

    monkeypatch.setattr(snapshot_format, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(FileStorage, "read_chunk", reading)
    one, two, again = (Lines(tmp_path / name) for name in ("one", "two", "again"))
    async with member(tmp_path / "n1", one, node_id="n1") as n1:
        for number in range(20):
            await append([n1], f"{number} " + "x" * 500)
        assert await n1.create_snapshot()
        at_snapshot = one.path.read_bytes()
        async with member(tmp_path / "n2", two, n1, node_id="n2", join_only=True) as n2:
            await within(n1.change_members(["n2"]))
            await append([n1, n2], "last")
            await until(lambda: two.path.read_bytes() == one.path.read_bytes())
            assert raft_of(n2).snapshot_index > 1
    async with member(tmp_path / "n1", again, node_id="n1"):
        # Without a majority, the node commits nothing more.
        await until(lambda: again.path.read_bytes() == at_snapshot)
    assert len(sizes) > 20
    assert max(sizes) <= CHUNK
    assert threading.main_thread() not in (*two.threads["restore"], *again.threads["restore"])
    assert threading.main_thread() not in one.threads["snapshot"][1:]


async def test_a_snapshot_in_chunks_shows_the_state_between_two_commands(tmp_path: Path) -> None:
    """ACTOR-36: Commands applied before the chunks are read do not change the snapshot."""
    lines = Lines(tmp_path / "state")
    async with bench() as b:
        b.applier.set_apply_callback(lines.apply)
        b.applier.set_snapshot_callbacks(lines.snapshot, lines.restore_chunks, chunks=True)
        await b.commit(1, "first")[0]
        b.may_save.clear()
        saving = b.applier.snapshotter.create()
        await until(lambda: b.applier.snapshotter.is_saving)
        await b.commit(2, "second")[0]
        b.may_save.set()
        assert await within(saving)
        assert b.saved == [(1, b"first\n")]


@pytest.mark.parametrize("count", [1, 7])
def test_snapshot_header_and_checksum_are_correct_after_a_chunked_write(
    count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """REQUEST-5: The store's size is written into the header after the chunks, and the checksum covers
    the final header.
    """
    monkeypatch.setattr(snapshot_format, "CHUNK_BYTES", 5)
    store = Store()
    for number in range(count):
        store.apply(batch(number, number + 1).encode())
    data = snapshot_format.SnapshotData(store.snapshot(), iter([b"the state ", b"of the callback"]))
    with closing(FileStorage.open(tmp_path, NodeId("n1"))) as storage:
        storage.load()
        empty = Snapshot(Index(1), Term(1), (), Configuration(ClusterId(b""), ()))
        snapshot = storage.save_snapshot(empty, data, data.first)
        saved = storage.read_chunk(snapshot, 0, snapshot.size)
    assert (snapshot.size, snapshot.checksum) == (len(saved), crc32(saved))
    restored, state = states_in(saved)
    assert (restored.revision, state) == (store.revision, b"the state of the callback")


async def test_error_while_producing_chunks_fails_the_snapshot(tmp_path: Path) -> None:
    """ACTOR-36, STORE-11: A failed snapshot leaves no file behind, and the next one succeeds."""

    class Failing(Lines):
        fails = True

        def snapshot(self) -> Iterator[bytes]:
            yield b"begin"
            if self.fails:
                raise ZeroDivisionError

    lines = Failing(tmp_path / "state")
    async with member(tmp_path / "n1", lines) as alone:
        await append([alone], "a")
        with pytest.raises(ZeroDivisionError):
            await alone.create_snapshot()
        assert not [*(tmp_path / "n1").glob("*.snap"), *(tmp_path / "n1").glob("*.tmp")]
        lines.fails = False
        assert await alone.create_snapshot()


async def test_a_restore_that_fails_stops_raft(tmp_path: Path) -> None:
    """ACTOR-36: A failed restore leaves no valid state, whichever exception it raised."""

    class Unable(Lines):
        def restore_chunks(self, chunks: Iterator[bytes]) -> None:
            next(chunks)
            raise SystemExit(3)

    async with member(tmp_path / "n1", Lines(tmp_path / "state")) as alone:
        await append([alone], "a")
        assert await alone.create_snapshot()
    with pytest.raises(StorageError, match=r"cannot be restored.*SystemExit\(3\)"):
        async with member(tmp_path / "n1", Unable(tmp_path / "state")):
            await asyncio.sleep(BOUND)
