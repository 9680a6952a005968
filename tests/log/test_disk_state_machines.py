"""`DiskStateMachine`: no node holds a whole snapshot in memory (ACTOR-36)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from casty import DiskStateMachine, DistributedActorSystem, StorageError
from casty.log import snapshot_data
from casty.log.machines import StateMachines
from casty.raft.types import ClusterId, Configuration, Index, Millis, NodeId, Snapshot, Term
from casty.storage.files import FileStorage
from casty.types import LogPosition
from tests.cluster.harness import BOUND, node, set_core_options, until, within
from tests.log.saving import restore

CHUNK = 1000


class Lines(DiskStateMachine[str, int]):
    """Commands as lines in a file. It notes in which threads its methods run."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(b"")
        self.path = path
        self.threads: dict[str, list[threading.Thread]] = {"snapshot": [], "restore": []}

    def apply(self, command: str, at: LogPosition) -> int:
        with self.path.open("a") as file:
            return file.write(f"{command}\n")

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
    """A node that sends snapshots in small chunks."""
    made = node(*seeds, size=1, persistence_dir=directory, **options)
    set_core_options(made, chunk_bytes_max=CHUNK)
    made.replicate("lines", machine)
    return made


async def test_a_new_member_gets_the_state_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ACTOR-36, SNAP-8: the snapshot is read, sent, written and restored in parts, also at the next start."""
    sizes: list[int] = []
    read = FileStorage.read_chunk

    def reading(store: FileStorage, snapshot: Any, offset: int, size: int) -> bytes:
        sizes.append(size)
        return read(store, snapshot, offset, size)

    monkeypatch.setattr(snapshot_data, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(FileStorage, "read_chunk", reading)
    one, two, again = (Lines(tmp_path / name) for name in ("one", "two", "again"))
    async with member(tmp_path / "n1", one, node_id="n1") as n1:
        for number in range(20):
            assert await n1.execute(f"{number} " + "x" * 500, to="lines") > 500
        assert await n1.create_snapshot()
        at_snapshot = one.path.read_bytes()
        async with member(tmp_path / "n2", two, n1, node_id="n2", join_only=True) as n2:
            await within(n1.change_members(["n2"]))
            await n1.execute("last", to="lines")
            await until(lambda: two.path.read_bytes() == one.path.read_bytes())
            assert n2._parts.raft_host.raft is not None
            assert n2._parts.raft_host.raft.snapshot_index > 1
    async with member(tmp_path / "n1", again, node_id="n1"):
        await until(lambda: again.path.read_bytes() == at_snapshot)  # alone, it commits nothing more
    assert len(sizes) > 20
    assert max(sizes) <= CHUNK
    assert threading.main_thread() not in (*two.threads["restore"], *again.threads["restore"])
    assert threading.main_thread() not in one.threads["snapshot"][1:]


async def test_a_snapshot_in_chunks_shows_the_state_between_two_commands(tmp_path: Path) -> None:
    """ACTOR-36: commands that are applied before the chunks are read do not change it."""
    lines = Lines(tmp_path / "state")
    machines = StateMachines()
    machines.add("lines", lines)
    machines.apply("lines", "first", LogPosition(1, 1, 0.0))
    data = await machines.snapshot()
    lines.apply("second", LogPosition(2, 1, 0.0))
    saved = data.whole()
    await restore(machines, saved)
    assert lines.path.read_bytes() == b"first\n"


@pytest.mark.parametrize("count", [1, 7])
async def test_a_state_in_chunks_stands_beside_others(
    count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """REQUEST-5: the header has its size, which is known last. Any store puts it in its place."""
    monkeypatch.setattr(snapshot_data, "CHUNK_BYTES", 5)
    restored: list[bytes] = []
    machines = StateMachines()
    machines.set_apply_callback(lambda command: None)
    machines.set_snapshot_callbacks(lambda: b"callbacks", restored.append)
    machines.add("lines", Lines(tmp_path / "state"))
    machines.position(Index(1), Term(1), Millis(5000))
    machines.apply("", None, LogPosition(1, 1, 0.0))
    for number in range(count):
        machines.apply("lines", f"line {number}", LogPosition(1, 1, 0.0))
    expected = (tmp_path / "state").read_bytes()
    data = await machines.snapshot()
    store = FileStorage.open(tmp_path / "store", NodeId("n1"))
    store.load()
    snapshot = store.save_snapshot(
        Snapshot(Index(1), Term(1), (), Configuration(ClusterId(b""), ())), data, data.first
    )
    saved = store.read_chunk(snapshot, 0, snapshot.size)
    store.close()
    assert (snapshot.size, snapshot.checksum) == (len(saved), crc32(saved))
    (tmp_path / "state").write_bytes(b"another state")
    await restore(machines, saved)
    assert ((tmp_path / "state").read_bytes(), restored, machines.time) == (expected, [b"callbacks"], 5000)


async def test_a_failure_while_the_chunks_are_made_is_the_outcome_of_the_snapshot(tmp_path: Path) -> None:
    """ACTOR-36, STORE-11: nothing stays on the disk, and the next one succeeds."""

    class Failing(Lines):
        fails = True

        def snapshot(self) -> Iterator[bytes]:
            yield b"begin"
            if self.fails:
                raise ZeroDivisionError

    lines = Failing(tmp_path / "state")
    async with member(tmp_path / "n1", lines) as alone:
        await alone.execute("a", to="lines")
        with pytest.raises(ZeroDivisionError):
            await alone.create_snapshot()
        assert not [*(tmp_path / "n1").glob("*.snap"), *(tmp_path / "n1").glob("*.tmp")]
        lines.fails = False
        assert await alone.create_snapshot()


async def test_a_restore_that_fails_ends_raft(tmp_path: Path) -> None:
    """ACTOR-36: there is no valid state, whatever the thread raised."""

    class Unable(Lines):
        def restore_chunks(self, chunks: Iterator[bytes]) -> None:
            next(chunks)
            raise SystemExit(3)

    async with member(tmp_path / "n1", Lines(tmp_path / "state")) as alone:
        await alone.execute("a", to="lines")
        assert await alone.create_snapshot()
    with pytest.raises(StorageError, match=r"cannot be restored.*SystemExit\(3\)"):
        async with member(tmp_path / "n1", Unable(tmp_path / "state")):
            await asyncio.sleep(BOUND)
