"""`Directory`: the locked directory of one store. After a crash, each file is either complete or absent."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import sys
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

from casty.base import descriptors
from casty.base.disk import Disk
from casty.errors import UnusableStorageError
from casty.storage.space import SpaceClaims

PIECE_BYTES = 1 << 20
"""How much one system call writes. A single call accepts at most 2 GiB."""

SYNC_BYTES = 8 << 20
"""Large files are synced in parts of this size. One sync of the whole file would block the log for that long,
because both use the same disk and the same journal of the file system."""

_LOCK = "lock"
_TEMPORARY = ".tmp"
_UNFINISHED = re.compile(rf"\d{{10}}[-.\w]*\{_TEMPORARY}")

_IF_LOCKED = "a data directory can only be opened once at a time"


def is_data_directory(path: Path) -> bool:
    """Return whether a node has ever opened `path` on the real file system as its data directory."""
    return os.path.isfile(path / _LOCK)


class UnfinishedFile:
    """A file with a temporary name. It gets its own name when its content is complete and durable.

    If a call raises OSError, the file is removed, which frees its space: the disk may be full.
    """

    def __init__(self, disk: Disk, path: Path) -> None:
        self.path = path
        self._disk = disk
        self._unsynced = 0
        self._is_finished = False
        self._fd: int | None = None
        with self._reporting():
            self._fd = disk.create(path)

    def write(self, data: bytes, offset: int) -> None:
        """Writes in pieces, and syncs now and then."""
        view = memoryview(data)
        with self._reporting() as fd:
            for start in range(0, len(data), PIECE_BYTES):
                piece = view[start : start + PIECE_BYTES]
                self._disk.write(fd, piece, offset + start)
                self._unsynced += len(piece)
                if self._unsynced >= SYNC_BYTES:
                    self._disk.sync_data(fd)
                    self._unsynced = 0

    def finish(self) -> None:
        """Makes the content durable. The caller then renames the file."""
        with self._reporting() as fd:
            self._disk.sync(fd)
            self._close()
            self._is_finished = True

    def discard(self) -> None:
        """Removes the file, unless it is finished. A second call does nothing."""
        if not self._is_finished:
            self._is_finished = True
            with contextlib.suppress(OSError):
                self._close()
            with contextlib.suppress(OSError):
                self._disk.unlink(self.path)

    def _close(self) -> None:
        if self._fd is not None:
            fd, self._fd = self._fd, None
            self._disk.close(fd)

    @contextlib.contextmanager
    def _reporting(self) -> Generator[int]:
        try:
            yield self._fd if self._fd is not None else -1
        except OSError as error:
            self.discard()
            raise OSError(f"{self.path.name}: writing a new file: {error}") from error


class Directory:
    """Holds the lock of the directory from creation to `close`.

    A file gets its name after its content is durable. Each change of names is durable before the next one.
    """

    def __init__(self, path: Path, disk: Disk) -> None:
        """Creates the directory if it is missing, and locks it. Raises UnusableStorageError if it is locked."""
        self.path = path
        self.disk = disk
        self.claims = SpaceClaims(self._free)
        self._numbers = itertools.count(1)
        """Numbers for temporary files, because two threads may write the same snapshot."""
        self._locks: list[int] = []
        disk.make_directory(path)
        try:
            self._locks.append(disk.lock_directory(path))
            self._locks.append(disk.lock_file(path / _LOCK))
        except BlockingIOError as error:
            self.close()
            raise UnusableStorageError(f"{path}: in use {self._holder()}; {_IF_LOCKED}") from error
        except BaseException:
            self.close()
            raise

    def names(self) -> list[str]:
        return self.disk.names(self.path)

    def read(self, name: str, start: int = 0, end: int | None = None) -> bytes:
        return self.disk.read(self.path / name, start, end)

    def read_uncached(self, name: str) -> Iterator[bytes]:
        """The file's bytes in pieces, read from the disk and not from the page cache."""
        return self.disk.read_uncached(self.path / name, PIECE_BYTES)

    def publish(self, name: str, parts: Iterable[bytes]) -> None:
        """Writes a new file under a temporary name, syncs it, and renames it to `name`."""
        file, offset = self.begin(name), 0
        for part in parts:
            file.write(part, offset)
            offset += len(part)
        file.finish()
        self.rename(file.path.name, name)

    def begin(self, name: str) -> UnfinishedFile:
        """A new file under a temporary name, which begins with `name`."""
        self._check_not_replaced()
        return UnfinishedFile(self.disk, self.path / f"{name}.{next(self._numbers)}{_TEMPORARY}")

    def rename(self, old: str, new: str) -> None:
        self._check_not_replaced()
        self.disk.rename(self.path / old, self.path / new)
        self.sync()

    def remove(self, names: Iterable[str]) -> None:
        """Removes the files in this order, each durably. After a crash, only the last ones may be left."""
        self._check_not_replaced()
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # removed before, but the sync after it failed
                self.disk.unlink(self.path / name)
            self.sync()

    def remove_temporary(self) -> None:
        """Removes unfinished files that a crash has left. Do not call it while `publish` runs."""
        self.remove(name for name in self.names() if _UNFINISHED.fullmatch(name))

    def sync(self) -> None:
        self.disk.sync_directory(self.path)

    def close(self) -> None:
        """Releases the locks. A second call does nothing."""
        while self._locks:
            self.disk.close(self._locks.pop())

    def _free(self) -> int:
        """A file system that tells no size counts as empty."""
        free, total = self.disk.space(self.path)
        return free if total else sys.maxsize

    def _check_not_replaced(self) -> None:
        """Raises OSError if the path now leads to another directory: that one is not locked."""
        if not self.disk.is_at(self.path, self._locks[0]):
            raise OSError(f"{self.path}: no longer the directory that was opened and locked there")

    def _holder(self) -> str:
        """Which process has the lock, for the error text. The lock file contains a process id."""
        if descriptors.is_claimed(self.path):
            return f"by this process ({os.getpid()})"
        try:
            note = self.disk.read(self.path / _LOCK).decode(errors="replace").strip()
        except OSError:
            note = ""
        if not re.fullmatch("[0-9]{1,10}", note):
            return "by another process"
        if _is_running(int(note)):
            return f"by process {note}"
        return f"by a child of process {note}, which has ended, or on another machine or in a container"


def _is_running(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except (OSError, OverflowError):  # it belongs to another user
        return True
    return True
