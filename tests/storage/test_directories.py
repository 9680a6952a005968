"""The data directory: ownership, locks and files (STORE-1, STORE-13, STORE-16)."""

import errno
import logging
import os
import re
import shutil
import stat
import subprocess
import sys
from collections import deque
from pathlib import Path

import pytest

from casty.base import native
from casty.base.disk import Disk
from casty.errors import StorageError, UnusableStorageError
from casty.raft.types import HardState, NodeId, StoreId, Term, Write
from casty.storage.directory import PIECE_BYTES, SYNC_BYTES, Directory
from casty.storage.files import FileStorage
from casty.storage.records import Chain, RecordType
from tests.storage.directories import (
    FIRST,
    SNAPSHOT,
    THREE_SEGMENTS,
    contents_of,
    opened,
    recovered_from,
    store_with,
)
from tests.storage.histories import ME, PEER_REVISIONS, append, commands, compact, hard_state, snapshot
from tests.storage.stores import file_store
from tests.support.snapshots import save

consume = deque[None](maxlen=0).extend


@pytest.mark.platforms("linux", "darwin", reason="Windows has no file modes")
def test_files_are_accessible_only_to_their_owner(tmp_path: Path) -> None:
    """[STORE-1] Files and new parent directories are private to their owner, even with a permissive umask."""
    before = os.umask(0)
    try:
        path = store_with(tmp_path / "a" / "b", *THREE_SEGMENTS, compact(3))
    finally:
        os.umask(before)
    assert [place.stat().st_mode & 0o777 for place in (path.parent, path)] == [0o700] * 2
    files = {file.name: file.stat().st_mode & 0o777 for file in path.iterdir()}
    assert set(files.values()) == {0o600}
    assert len(files) == 6


class WrittenDisk(Disk):
    """A real disk that records in `most` the largest number of bytes written but not yet synced."""

    def __init__(self) -> None:
        self.dirty = self.most = 0

    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        super().write(fd, data, offset)
        self.dirty += len(data)
        self.most = max(self.most, self.dirty)

    def sync_data(self, fd: int) -> None:
        super().sync_data(fd)
        self.dirty = 0


def test_a_large_file_is_synced_in_parts_and_nothing_of_it_is_lost(tmp_path: Path) -> None:
    """[STORE-9] [STORE-14] A log sync waits for at most one part of a large snapshot, never for all of it."""
    disk, data = WrittenDisk(), os.urandom(1 << 20) * 20
    directory = Directory(tmp_path, disk)
    try:
        directory.publish("large", [b"head", data])
        assert disk.most <= SYNC_BYTES + PIECE_BYTES < len(data)
        assert directory.read("large") == b"head" + data
        assert (directory.read("large", 0, 4), directory.read("large", 4)) == (b"head", data)
    finally:
        directory.close()


@pytest.mark.extended
@pytest.mark.platforms("linux", "darwin", reason="Windows refuses to remove the lock file")
def test_second_process_cannot_open_a_locked_directory(tmp_path: Path) -> None:
    """[STORE-16] The error names the other process if it is known. Deleting the lock file does not release the
    lock.
    """
    path = store_with(tmp_path / "store")
    script = (
        "import sys; from casty.storage.files import FileStorage; FileStorage.open(sys.argv[1], sys.argv[2])"
    )
    store = file_store(Disk(), path)
    try:
        command_line = [sys.executable, "-c", script, str(path), ME]
        other = subprocess.run(command_line, capture_output=True, text=True, timeout=30, check=False)
        assert (
            f"UnusableStorageError: {path}: in use by process {os.getpid()}; a data directory" in other.stderr
        )
        (path / "lock").unlink()
        other = subprocess.run(command_line, capture_output=True, text=True, timeout=30, check=False)
        assert f"UnusableStorageError: {path}: in use by another process; a data directory" in other.stderr
        (tmp_path / "linked").symlink_to(path)
        for place in (path, tmp_path / "linked"):
            with pytest.raises(UnusableStorageError, match=rf"in use by this process \({os.getpid()}\)"):
                file_store(Disk(), place)
    finally:
        store.close()
    assert subprocess.run(command_line, capture_output=True, timeout=30, check=False).returncode == 0


def test_lock_on_the_lock_file_alone_marks_the_directory_as_in_use(tmp_path: Path) -> None:
    """[STORE-16] Another machine on NFS may lock only the file, and the process id in that file may
    be stale.
    """
    path = store_with(tmp_path / "store")
    with (path / "lock").open("r+") as file:
        ended = 2**22 + 1  # This is above every real process id.
        file.write(f"{ended}\n")
        file.flush()
        native.lock(file.fileno())
        forked = f"in use by a child of process {ended}, which has exited"
        words = f"{forked}, or from another machine or container"
        with pytest.raises(UnusableStorageError, match=words):
            file_store(Disk(), path)
    recovered_from(path)


def test_locking_falls_back_to_the_lock_file(tmp_path: Path) -> None:
    """[STORE-16] If the directory itself cannot be locked, as on NFS, the storage relies on its lock file."""
    path = store_with(tmp_path / "store")

    def lock(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EBADF, "bad file descriptor")
        real(fd)

    real = native.lock
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "lock", lock)
        store = file_store(Disk(), path)
        with pytest.raises(UnusableStorageError, match="in use by"):
            file_store(Disk(), path)
        store.close()
        file_store(Disk(), path).close()


@pytest.mark.parametrize("change", ["write", "snapshot"])
@pytest.mark.platforms("linux", "darwin", reason="Windows refuses to move a directory with open files")
def test_storage_stops_if_its_directory_is_replaced(tmp_path: Path, change: str) -> None:
    """[STORE-16] [STORE-11] A storage whose directory was moved stops, and leaves the new one at its path
    alone.
    """
    path = store_with(tmp_path / "store")
    store = file_store(Disk(), path)
    store.load()
    path.rename(tmp_path / "moved")
    newer = file_store(Disk(), path)
    newer.load()
    before = contents_of(path)
    large = [[append(index, *commands(1, 1000))] for index in range(1, 20)]
    writes = large if change == "write" else [[append(1, *commands(1))], [compact(1)]]
    with pytest.raises(StorageError, match="no longer the directory that was opened and locked"):
        consume(map(store.write, writes))
    assert contents_of(path) == before
    store.close()
    newer.close()


def test_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    """[STORE-1] Opening another node's data directory fails with an error that names both nodes."""
    path = store_with(tmp_path / "store", hard_state(3))
    store_id = recovered_from(path).store_id
    store = FileStorage.open(path, NodeId("node-2"))
    with pytest.raises(UnusableStorageError) as refused:
        store.load()
    store.close()
    assert str(refused.value) == (
        f"{path}: belongs to node node-1 (storage id {store_id.hex()}); this is node node-2. "
        "Correct the node id, or use a different data directory"
    )
    assert recovered_from(path).hard_state.term == 3


def test_a_directory_remembers_its_node(tmp_path: Path) -> None:
    """[STORE-1] The node id is needed only on first use, and the default applies only to a new directory."""
    path = tmp_path / "store"
    for given, default in ((None, ME), (None, NodeId("other")), (None, None), (ME, NodeId("other"))):
        store = FileStorage.open(path, given, default_node_id=default)
        assert store.node_id == ME
        store.load()
        store.close()


@pytest.mark.parametrize(
    "content", [b"", b"garbage that is no record", Chain().append(RecordType.SEGMENT, b"")]
)
def test_directory_without_a_readable_node_id_is_refused(tmp_path: Path, content: bytes) -> None:
    """[STORE-7] Opening fails with the corrupt segment's name and offset, and releases the lock."""
    path = store_with(tmp_path / "store")
    (path / FIRST).write_bytes(content)
    for _ in range(2):
        with pytest.raises(UnusableStorageError, match=r"0000000001.open: corrupt at offset 0: "):
            FileStorage.open(path, None)


def test_two_stores_have_different_ids(tmp_path: Path) -> None:
    """[STORE-1] By default, storage ids come from the operating system's random source."""
    ids: set[StoreId] = set()
    for name in ("a", "b"):
        store = FileStorage.open(tmp_path / name, ME)
        ids.add(store.load().store_id)
        store.close()
    assert len(ids) == 2


@pytest.mark.platforms("linux", "darwin", reason="Windows refuses to remove a locked directory")
def test_write_fails_after_the_log_file_is_deleted(tmp_path: Path) -> None:
    """[STORE-8] A write to a deleted log file fails. The kernel would accept it, but the data would vanish
    with the process.
    """
    path = store_with(tmp_path / "store")
    with opened(path) as store:
        shutil.rmtree(path)
        with pytest.raises(
            StorageError, match=r"0000000001\.open: writing .*: the segment file has been removed"
        ):
            store.write([hard_state(9)])


def test_regular_file_is_refused_as_a_data_directory(tmp_path: Path) -> None:
    """[STORE-1] Opening a regular file, or a path below one, fails without changing the file."""
    file = tmp_path / "file"
    file.write_bytes(b"precious")
    for path in (file, file / "below"):
        with pytest.raises(
            UnusableStorageError, match=rf"{re.escape(str(path))}: .*{os.strerror(errno.ENOTDIR)}"
        ):
            FileStorage.open(path, ME)
    assert file.read_bytes() == b"precious"


def test_a_directory_that_may_not_be_used_is_refused(tmp_path: Path) -> None:
    """STORE-1."""

    class Forbidding(Disk):
        is_forbidden = False

        def names(self, path: Path) -> list[str]:
            if self.is_forbidden:
                raise PermissionError(13, "permission denied", str(path))
            return super().names(path)

    disk = Forbidding()
    store = FileStorage.open(tmp_path / "store", ME, disk=disk)
    disk.is_forbidden = True
    with pytest.raises(UnusableStorageError, match="permission denied"):
        FileStorage.open(tmp_path / "other", ME, disk=disk)
    with pytest.raises(UnusableStorageError, match="permission denied"):
        store.load()
    with pytest.raises(StorageError, match="the operation was not performed because the storage has stopped"):
        store.load()
    store.close()


def test_unrelated_files_are_left_alone(tmp_path: Path) -> None:
    """[STORE-1] A directory that already holds other files can be used, and those files are kept."""
    path = tmp_path / "store"
    path.mkdir()
    names = ("notes.txt", "1.log", "00000000000000000001.snap", "00000000001.open", "notes.tmp")
    for name in names:
        (path / name).write_text("mine")
    store_with(path, *THREE_SEGMENTS, compact(11))
    assert len(recovered_from(path).entries) == 1
    assert [(path / name).read_text() for name in names] == ["mine"] * len(names)


def test_oversized_record_gets_its_own_segment(tmp_path: Path) -> None:
    """[STORE-10] [STORE-18] An oversized record gets its own segment, and none is left empty. The first holds
    the boot record.
    """
    path = store_with(tmp_path / "store", *(append(n, *commands(1, 9000)) for n in (1, 2, 3)))
    assert sorted(contents_of(path)) == [*(f"000000000{n}.log" for n in (1, 2, 3)), "0000000004.open"]


def test_crash_leftovers_are_removed(tmp_path: Path) -> None:
    """[STORE-13] Startup removes unfinished files, and snapshots that the log does not refer to."""
    path = store_with(tmp_path / "store", append(1, *commands(5)), compact(3))
    with opened(path) as store:
        save(store, snapshot(5))
    (path / "0000000002.open.tmp").write_bytes(b"half a he")
    assert len(contents_of(path)) == 4
    assert recovered_from(path).snapshot == snapshot(3)
    assert len(contents_of(path)) == 2


def test_partially_created_storage_is_removed_after_a_crash(tmp_path: Path) -> None:
    """[STORE-1] A storage whose first segment was never published counts as not created."""
    path = tmp_path / "store"
    path.mkdir()
    (path / "0000000001.open.tmp").write_bytes(b"half a he")
    recovered_from(path)
    assert list(contents_of(path)) == [FIRST]


def test_superseded_files_are_removed(tmp_path: Path) -> None:
    """[STORE-13] The segments and snapshots that a newer snapshot covers are removed immediately."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS, compact(3), compact(9))
    assert sorted(contents_of(path))[1:] == ["0000000003.log", "0000000004.open"]
    assert len(contents_of(path)) == 3
    assert len(recovered_from(path).entries) == 3


def test_cleanup_keeps_a_newer_saved_snapshot(tmp_path: Path) -> None:
    """[STORE-13] A saved snapshot that is newer than the current one is kept, because a later write may refer
    to it.
    """
    path = tmp_path / "store"
    with opened(path) as store:
        store.write([append(1, *commands(9))])
        save(store, snapshot(8))
        store.write([compact(4)])
        assert len([name for name in contents_of(path) if SNAPSHOT.fullmatch(name)]) == 2
        store.write([compact(8)])
        assert len([name for name in contents_of(path) if SNAPSHOT.fullmatch(name)]) == 1
    assert recovered_from(path).snapshot == snapshot(8)


def test_recovery_logs_a_one_line_summary(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="casty.storage")
    path = store_with(tmp_path / "store", append(1, *commands(5)), hard_state(7), compact(2))
    caplog.clear()
    store_id = recovered_from(path).store_id
    (line,) = caplog.messages
    assert line == f"{path}: recovered storage {store_id.hex()}: term 7, log 3 to 5, revision 4"


def test_segments_are_preallocated_in_steps_by_default(tmp_path: Path) -> None:
    """[STORE-5] A segment grows by preallocated steps, and loading ignores the unused space."""
    path = tmp_path / "store"
    store = FileStorage.open(path, ME)
    store.load()
    sizes: set[int] = set()
    for index in range(1, 300):
        store.write([append(index, *commands(1, 2000))])
        sizes.add((path / FIRST).stat().st_size)
    store.close()
    assert sizes == {256 << 10, 512 << 10, 768 << 10}
    store = FileStorage.open(path, ME)
    assert len(store.load().entries) == 299
    store.close()


def test_unencodable_term_stops_the_storage(tmp_path: Path) -> None:
    """[STORE-11] Writing a term that exceeds 64 bits fails, stores nothing, and makes the storage refuse
    further writes.
    """
    path = tmp_path / "store"
    with opened(path) as store:
        with pytest.raises(TypeError, match="18446744073709551616 cannot be stored"):
            store.write([hard_state(2**64)])
        with pytest.raises(StorageError, match="was not performed"):
            store.write([hard_state(1)])
    assert recovered_from(path).hard_state == HardState(Term(0))


def test_storage_without_votes_or_entries_restarts_with_a_new_segment(tmp_path: Path) -> None:
    """[FORM-14] [STORE-20] A storage with no vote or entry restarts with a single segment that carries its new
    id.
    """
    path = tmp_path / "store"
    with opened(path) as store:
        for _ in range(5):
            store.write([Write(0, peers=PEER_REVISIONS)])
        save(store, snapshot(5))
    snapshot_name, *segments = sorted(contents_of(path))
    assert SNAPSHOT.fullmatch(snapshot_name)
    assert len(segments) > 2
    recovered = recovered_from(path)
    assert recovered.peers == PEER_REVISIONS
    assert sorted(contents_of(path)) == segments[-1:]
