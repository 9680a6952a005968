"""Simulates power cuts for a node's data directory, which lives on its own tmpfs.

When the node syncs a file, the file is copied before the system call continues. A power cut restores each
file from its latest copy and empties files that have none. Directory entries are preserved, as are files
that were ever opened with O_DSYNC or O_SYNC, or written with RWF_DSYNC or RWF_SYNC.

A power cut must never discard data that a real disk would have kept. If a node syncs in a way that this
module cannot track, `untracked_sync` gives the reason and the case has no verdict.
"""

import contextlib
import ctypes
import errno
import os
import socket
import stat
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from conformance.outcome import HarnessError
from conformance.store import seccomp

_MS_SYNC = 4
_AT_FDCWD = -100
_O_TMPFILE = 0o20000000
_IOCB: Final = struct.Struct("QIIHhI")
"""The start of Linux's `struct iocb`, for io_submit: data, key, flags, command, priority, descriptor."""
_IOCB_SYNCS: Final = (2, 3)
_SYNCS: Final = ("fsync", "fdatasync", "sync", "syncfs", "msync")
_PATH_BYTES_MAX: Final = 4096
_SEARCHES: Final = 2
"""How often a sync scans the directory tree.

A rename in progress can hide a file from one scan. Later renames wait for the lock, so two scans suffice.
"""


class SyncedContent(NamedTuple):
    """A file's content at its last sync: its size, and the (offset, data) of each part but the holes."""

    size: int = 0
    parts: tuple[tuple[int, bytes], ...] = ()


class Disk:
    """A node's simulated disk: a tmpfs mounted at `folder` that can lose its unsynced writes.

    The mount disappears with the sandbox.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mount(b"none", os.fsencode(folder), b"tmpfs", ctypes.c_ulong(0), b"mode=700,size=2g"):
            raise HarnessError(f"cannot mount a tmpfs at {folder}: {os.strerror(ctypes.get_errno())}")
        self.folder = folder
        self.untracked_sync = ""
        """A description of a sync that the suite could not track, or an empty string if there was none."""
        self.sync_times: list[float] = []
        """The readings of the monotonic clock at which a file on this disk was made durable, in order."""
        self.delay = 0.0
        """The delay before each sync, in seconds. Setting it to 0 also releases a sync that is waiting."""
        self.sync_calls = self.delayed = 0
        """The number of syncs that the node has started (`sync_calls`), and of those that were delayed
        (`delayed`).
        """
        self.has_tripped = False
        """Whether the crash armed by `trip` has killed the node, and `cut_power` has not been called since."""
        self._syncs_left = 0
        self._kill: Callable[[], object] = lambda: None
        self._device = folder.stat().st_dev
        self._copies: dict[int, SyncedContent] = {}
        """The synced content of each file, by inode number. A tmpfs never reuses an inode number."""
        self._synchronous: set[int] = set()
        self._synchronous_since: float | None = None
        self._past_periods: list[tuple[float, float]] = []
        self._opening: set[str] = set()
        """Paths that were opened with O_DSYNC, and whose inode is not known yet."""
        self._lock = threading.Lock()

    def track_syncs(self, channel: socket.socket) -> None:
        """Start a thread that tracks a node's syncs. The node sends its seccomp descriptor over `channel`."""
        threading.Thread(target=self._track, args=(channel,), daemon=True).start()

    def sync_all(self) -> None:
        """Treat everything written so far as synced."""
        with self._lock:
            self._copy_all()

    def trip(self, count: int, kill: Callable[[], object] = lambda: None) -> None:
        """Arm a crash: call `kill`, from another thread, in place of the `count`-th sync from now.

        A `count` of 0 disarms it.
        """
        with self._lock:
            self._syncs_left = count
            self._kill = kill

    def has_files(self) -> bool:
        return bool(self._files())

    def sync_periods(self) -> list[tuple[float, float]]:
        """Return the periods, on the monotonic clock, in which data may have become durable on this disk."""
        with self._lock:
            return [*((at, at) for at in self.sync_times), *self._past_periods, *self._synchronous_period()]

    def _synchronous_period(self) -> list[tuple[float, float]]:
        """Return when synchronous files were written since the last power cut. We do not see each write."""
        if self._synchronous_since is None:
            return []
        changed_at = 0.0
        for inode, path in self._files().items():
            if inode in self._synchronous:
                with contextlib.suppress(FileNotFoundError):
                    changed_at = max(changed_at, os.stat(path).st_mtime)
        return [(self._synchronous_since, changed_at - time.time() + time.monotonic())]

    def cut_power(self) -> None:
        """Discard all writes that were not synced. The node must already be dead."""
        with self._lock:
            self.has_tripped = False
            self._find_opened()
            self._past_periods += self._synchronous_period()
            self._synchronous_since = None
            files = self._files()
            self._copies = {inode: copy for inode, copy in self._copies.items() if inode in files}
            for inode, path in files.items():
                if inode not in self._synchronous:
                    size, parts = self._copies.get(inode, SyncedContent())
                    with open(path, "wb") as file:
                        file.truncate(size)
                        for offset, data in parts:
                            file.seek(offset)
                            file.write(data)

    def _track(self, channel: socket.socket) -> None:
        with channel:
            listeners = socket.recv_fds(channel, 1, 1)[1]
        for listener in listeners:  # there is none if the node was killed before it sent one
            for call in seccomp.calls(listener):
                is_sync = call.name in _SYNCS
                if is_sync and (delay := self.delay):
                    self.delayed += 1
                    end = time.monotonic() + delay
                    while self.delay and (left := end - time.monotonic()) > 0:
                        time.sleep(min(left, 0.1))
                try:
                    with self._lock:
                        self.sync_calls += is_sync
                        self._syncs_left -= is_sync
                        if is_sync and self._syncs_left == 0:
                            self.has_tripped = True
                            self._kill()
                        else:
                            self._record_call(call)
                except FileNotFoundError, ProcessLookupError, EOFError:
                    pass  # the node was killed meanwhile, or its own call will fail too
                except Exception as error:
                    self.untracked_sync = f"{call.name} could not be tracked: {error!r}"
            os.close(listener)

    def _record_call(self, call: seccomp.Call) -> None:
        # psutil can neither read a thread's memory nor reopen its descriptors.
        process = f"/proc/{call.thread}"
        (first, second, third, *_) = call.arguments
        self._find_opened()  # rename and unlink are intercepted only so that this runs before them
        match call.name:
            case "fsync" | "fdatasync":
                self._copy(f"{process}/fd/{ctypes.c_int(first).value}")
            case "sync" | "syncfs":
                self._copy_all()
            case "msync" if third & _MS_SYNC:
                mapped = set(_inodes_mapped(process, first, first + second))
                self._copy_matching(lambda inode: inode in mapped)
            case "pwritev2":
                self._make_synchronous(f"{process}/fd/{ctypes.c_int(first).value}")
            case "open":
                self._record_open(process, _AT_FDCWD, first, second)
            case "openat":
                self._record_open(process, ctypes.c_int(first).value, second, third)
            case "io_submit":
                self._record_submit(process, second, third)
            case "":
                self.untracked_sync = "it runs a program for another architecture"
            case _:
                pass

    def _record_open(self, process: str, folder: int, address: int, flags: int) -> None:
        name = os.fsdecode(_memory(process, address, _PATH_BYTES_MAX).partition(b"\0")[0])
        base = os.readlink(
            f"{process}/cwd" if folder == _AT_FDCWD or name[:1] == "/" else f"{process}/fd/{folder}"
        )
        if flags & _O_TMPFILE or name.startswith(("/proc/", "/dev/fd/")):
            self.untracked_sync = f"it opens a file without a name with O_DSYNC or O_SYNC: {name}"
        self._synchronous_since = self._synchronous_since or time.monotonic()
        self._opening.add(os.path.join(base, name))

    def _record_submit(self, process: str, count: int, address: int) -> None:
        for (pointer,) in struct.iter_unpack("Q", _memory(process, address, 8 * count) if count else b""):
            _, _, flags, command, _, descriptor = _IOCB.unpack(_memory(process, pointer, _IOCB.size))
            if command in _IOCB_SYNCS:
                self._copy(f"{process}/fd/{descriptor}")
            elif flags & seccomp.RWF_SYNCS:
                self._make_synchronous(f"{process}/fd/{descriptor}")

    def _find_opened(self) -> None:
        for path in [path for path in self._opening if os.path.exists(path)]:
            self._opening.remove(path)
            self._make_synchronous(path)

    def _make_synchronous(self, path: str) -> None:
        if (inode := self._inode(path)) is not None:
            self._synchronous.add(inode)
            self._synchronous_since = self._synchronous_since or time.monotonic()
            self.sync_times.append(time.monotonic())

    def _inode(self, path: str) -> int | None:
        """Return the inode number of `path` if it is a regular file on this disk, and None otherwise."""
        try:
            found = os.stat(path)
        except FileNotFoundError:
            return None
        return found.st_ino if found.st_dev == self._device and stat.S_ISREG(found.st_mode) else None

    def _files(self) -> dict[int, str]:
        paths = (os.path.join(folder, name) for folder, _, names in os.walk(self.folder) for name in names)
        return {inode: path for path in paths if (inode := self._inode(path)) is not None}

    def _copy_all(self) -> None:
        self._copy_matching(lambda _: True)

    def _copy_matching(self, is_wanted: Callable[[int], bool]) -> None:
        """Record the current content of each file whose inode number satisfies `is_wanted` as synced."""
        copied: set[int | None] = set()
        for _ in range(_SEARCHES):
            for inode, path in self._files().items():
                if inode not in copied and is_wanted(inode):
                    with contextlib.suppress(FileNotFoundError):
                        copied.add(self._copy(path))

    def _copy(self, path: str) -> int | None:
        """Record a file's content as synced. Return its inode number, or None if it is on another disk."""
        if self._inode(path) is None:
            return None
        with open(path, "rb", buffering=0) as file:
            found = os.fstat(file.fileno())
            self._copies[found.st_ino] = SyncedContent(found.st_size, tuple(_parts(file.fileno())))
        self.sync_times.append(time.monotonic())
        return found.st_ino


def _parts(descriptor: int) -> Iterator[tuple[int, bytes]]:
    end = 0
    try:
        while True:
            begin = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, begin, os.SEEK_HOLE)
            yield begin, os.pread(descriptor, end - begin, begin)
    except OSError as error:
        if error.errno != errno.ENXIO:  # no more data
            raise


def _memory(process: str, address: int, size: int) -> bytes:
    """Read up to `size` bytes at `address` in a process's memory. Raise EOFError if the process has exited."""
    with open(f"{process}/mem", "rb", buffering=0) as memory:
        if data := os.pread(memory.fileno(), size, address):
            return data
    raise EOFError


def _inodes_mapped(process: str, begin: int, end: int) -> Iterator[int]:
    for line in Path(process, "maps").read_bytes().splitlines():
        address_range, _, _, _, inode, *_ = line.split()
        low, high = (int(number, 16) for number in address_range.split(b"-"))
        if low < end and begin < high:
            yield int(inode)
