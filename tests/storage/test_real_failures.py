"""Real disks that are full or fail: the error is final, and durable data can still be read."""

import errno
import os
import re
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from casty.base import native
from casty.base.directory_handle import DirectoryHandle
from casty.base.disk import Disk
from casty.errors import StorageError, UnusableStorageError
from casty.storage import removal
from casty.storage.files import FileStorage
from tests.storage.directories import contents_of, opened, output_of, recovered_from, store_with
from tests.storage.histories import ME, append, command, commands, compact, hard_state, snapshot
from tests.storage.stores import file_store
from tests.support.snapshots import save

UNTIL_FULL = """
import resource, signal, sys
from casty.errors import StorageError
from casty.storage.files import FileStorage
from casty.base.disk import Sizes
from tests.storage.histories import ME, append, commands

path, limit = sys.argv[1], int(sys.argv[2])
store = FileStorage.open(path, ME, sizes=Sizes(1 << 20, 1024))
store.load()
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)  # the kernel then answers EFBIG
unlimited = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (limit, unlimited[1]))
promised = 0
try:
    while True:
        store.write([append(promised + 1, *commands(1, 200))])
        promised += 1
except StorageError as error:
    first = error
try:
    store.write([append(promised + 1, *commands(1, 200))])
except StorageError as error:
    print(promised, first, error, sep="\\n")
resource.setrlimit(resource.RLIMIT_FSIZE, unlimited)
"""


@pytest.mark.extended
@pytest.mark.parametrize("limit", [4000, 4096, 5000])
@pytest.mark.platforms("linux", "darwin", reason="needs RLIMIT_FSIZE")
@pytest.mark.slow_except("4096")
def test_full_disk_stops_the_storage_and_keeps_completed_writes(tmp_path: Path, limit: int) -> None:
    """[STORE-11] A full disk stops the storage with a clear error, whether or not the last write was partial.

    Once there is space again, the directory loads with every completed write.
    """
    path = tmp_path / "store"
    promised, first, second = output_of([sys.executable, "-c", UNTIL_FULL, str(path), str(limit)])
    what = re.escape(f"{path}: 0000000001.open: writing ") + r"\d+ bytes at offset \d+: "
    assert re.fullmatch(what + r"\[Errno 27\] " + os.strerror(errno.EFBIG), first)
    assert second == f"the operation was not performed because the storage has stopped: {first}"
    store = FileStorage.open(path, ME)
    entries = store.load().entries
    assert len(entries) - int(promised) in (0, 1)
    store.write([append(len(entries) + 1, *commands(1))])
    store.close()


class FailingDisk(Disk):
    """A real disk on which the method named `call` fails once `armed` is set."""

    def __init__(self, call: str) -> None:
        self.call = call
        self.armed = False

    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        self._maybe_fail("write")
        super().write(fd, data, offset)

    def sync(self, fd: int) -> None:
        self._maybe_fail("sync")
        super().sync(fd)

    def create(self, path: Path) -> int:
        self._maybe_fail("create")
        return super().create(path)

    def unlink(self, path: Path) -> None:
        self._maybe_fail("unlink")
        super().unlink(path)

    def _maybe_fail(self, call: str) -> None:
        if self.armed and call == self.call:
            raise OSError(errno.ENOSPC, "no space left on device")


@pytest.mark.parametrize("call", ["write", "sync"])
def test_failure_to_save_a_required_snapshot_stops_the_storage(tmp_path: Path, call: str) -> None:
    """[STORE-11] If a write's snapshot cannot be saved, the error names the file and the log keeps the
    previous snapshot.
    """
    path = tmp_path / "store"
    failing = FailingDisk(call)
    with opened(path, failing) as store:
        store.write([append(1, *commands(5)), compact(2)])
        failing.armed = True
        named = r"store: \d{20}\.snap\.\d+\.tmp: error while writing a new file: .* no space"
        with pytest.raises(StorageError, match=named):
            store.write([compact(4)])
    assert recovered_from(path).snapshot == snapshot(2)


@pytest.mark.parametrize("call", ["write", "sync", "create"])
def test_failure_to_save_a_local_snapshot_is_recoverable(tmp_path: Path, call: str) -> None:
    """[STORE-11] [STORE-13] Nothing depends on the unsaved snapshot, so the storage keeps working and saves the
    next one.
    """
    path = tmp_path / "store"
    failing = FailingDisk(call)
    with opened(path, failing) as store:
        store.write([append(1, *commands(5)), compact(2)])
        before = contents_of(path)
        failing.armed = True
        with pytest.raises(OSError, match="no space left on device"):
            save(store, snapshot(4))
        failing.armed = False
        assert contents_of(path) == before
        store.write([append(6, *commands(1))])
        save(store, snapshot(5))
        store.write([compact(5)])
    assert recovered_from(path).snapshot == snapshot(5)


def test_failed_file_removal_is_logged_and_retried_at_startup(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[STORE-13] A failed removal only logs a warning, because correctness does not depend on it."""
    path = tmp_path / "store"
    failing = FailingDisk("unlink")
    with opened(path, failing) as store:
        store.write([append(1, *commands(5)), compact(2)])
        failing.armed = True
        store.write([compact(4)])
        assert [record.levelname for record in caplog.records] == ["WARNING"]
        assert "1 old files are left: 00000000000000000002-" in caplog.text
        store.write([hard_state(1)])
    assert len(snapshots_in(path)) == 2
    recovered_from(path)
    assert len(snapshots_in(path)) == 1


def snapshots_in(path: Path) -> list[Path]:
    return list(path.glob("*.snap"))


def test_old_files_are_removed_while_writes_continue(tmp_path: Path) -> None:
    """[STORE-13] A removal that hangs does not delay any write."""
    release = threading.Event()

    class HangingDisk(Disk):
        def unlink(self, path: Path) -> None:
            assert release.wait(20)
            super().unlink(path)

    path = tmp_path / "store"
    store = FileStorage.open(path, ME, disk=HangingDisk())
    store.load()
    store.write([append(1, *commands(5)), compact(2)])
    store.write([compact(4)])
    store.write([append(6, *commands(1))])
    assert len(snapshots_in(path)) == 2
    release.set()
    store.close()
    assert len(snapshots_in(path)) == 1


def test_recovery_removes_the_old_files_that_close_had_no_time_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-13] A long queue of deletions does not delay a shutdown."""
    monkeypatch.setattr(removal, "CLOSE_SECONDS", 0.0)
    is_closing = threading.Event()
    real_join = threading.Thread.join

    def join(thread: threading.Thread, timeout: float | None = None) -> None:
        is_closing.set()
        real_join(thread, timeout)

    class SlowDisk(Disk):
        def unlink(self, path: Path) -> None:
            assert is_closing.wait(20)
            super().unlink(path)

    monkeypatch.setattr(threading.Thread, "join", join)
    path = tmp_path / "store"
    store = FileStorage.open(path, ME, disk=SlowDisk())
    store.load()
    store.write([append(1, *commands(5)), compact(2)])
    store.write([compact(3)])
    store.write([compact(4)])
    store.close()
    assert len(snapshots_in(path)) > 1
    with closing(FileStorage.open(path, ME)) as reopened:
        reopened.load()
    assert len(snapshots_in(path)) == 1


def test_slow_snapshot_save_does_not_block_writes(tmp_path: Path) -> None:
    """[STORE-13] A slow save delays neither a write that refers to an earlier snapshot, nor one that brings its
    own.
    """
    release, begun = threading.Event(), threading.Event()

    class HangingDisk(Disk):
        armed = False

        def sync(self, fd: int) -> None:
            if self.armed and threading.current_thread() is not threading.main_thread():
                begun.set()
                assert release.wait(20)
            super().sync(fd)

    disk = HangingDisk()
    path = tmp_path / "store"
    store = FileStorage.open(path, ME, disk=disk)
    store.load()
    store.write([append(1, *commands(9))])
    save(store, snapshot(3))
    disk.armed = True
    saving = threading.Thread(
        target=save,
        args=(
            store,
            snapshot(6),
        ),
    )
    saving.start()
    assert begun.wait(20)
    store.write([compact(3)])
    store.write([compact(5)])
    release.set()
    saving.join()
    store.write([compact(6)])
    store.close()
    assert recovered_from(path).snapshot == snapshot(6)


def test_load_fails_if_the_recovered_data_cannot_be_synced(tmp_path: Path) -> None:
    """[STORE-12] Loaded data must be durable before it is used."""
    failing = FailingDisk("sync")
    with closing(file_store(failing, store_with(tmp_path / "store"))) as store:
        failing.armed = True
        with pytest.raises(StorageError, match="no space left on device"):
            store.load()


@pytest.mark.platforms("linux", "darwin", reason="needs /dev/fd")
def test_a_lock_that_cannot_be_taken_leaves_no_file_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-1] No file descriptor leaks when locking fails for an unexpected reason."""

    def broken(fd: int) -> None:
        raise OSError(errno.ENOLCK, "no locks available")

    opened = set(os.listdir("/dev/fd"))
    monkeypatch.setattr(native, "lock", broken)
    with pytest.raises(StorageError, match="no locks available"):
        file_store(Disk(), tmp_path / "store")
    assert set(os.listdir("/dev/fd")) == opened


@pytest.mark.platforms("linux", "darwin", reason="needs fcntl")
def test_full_fsync_is_used_where_available(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[STORE-8] On macOS, a plain `fsync` may leave the data in the drive's cache."""
    asked: list[tuple[int, int]] = []
    monkeypatch.setattr("fcntl.fcntl", lambda fd, command: asked.append((fd, command)))
    monkeypatch.setattr(native, "_FULL_SYNC", 51)
    Disk().sync(7)
    Disk().sync_data(7)
    Disk().sync_directory(tmp_path)
    with DirectoryHandle.open(tmp_path) as directory:
        directory.sync()
    assert [command for _, command in asked] == [51] * 4


def test_large_files_are_written_in_pieces(tmp_path: Path) -> None:
    """[STORE-13] Large files are written in pieces, because one system call writes at most 2 GiB."""
    sizes: list[int] = []

    class Watching(Disk):
        def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
            sizes.append(len(data))
            super().write(fd, data, offset)

    with opened(tmp_path / "store", Watching()) as store:
        store.write([append(1, command()), compact(1, bytes(3_000_000))])
    assert max(sizes) == 1 << 20
    assert sum(sizes) > 3_000_000


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EIO])
@pytest.mark.parametrize(
    ("call", "operation"), [("lock", "cannot lock"), ("sync_directory", "cannot sync the directory")]
)
def test_lock_or_directory_sync_error_names_the_operation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, operation: str, number: int
) -> None:
    """The error names the failed operation, and suggests a local disk only if the file system does not
    support it.
    """

    def fail(*arguments: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(native, call, fail)
    with pytest.raises(StorageError, match=f"{operation} .*{os.strerror(number)}") as caught:
        file_store(Disk(), tmp_path / "store")
    is_unsupported = number != errno.EIO
    assert isinstance(caught.value, UnusableStorageError) == is_unsupported
    assert ("Use a directory on a local disk" in str(caught.value)) == is_unsupported
