"""A crash marker: eight bytes in a file that tell the next process how this one ended (ACTOR-86, ACTOR-96).

| Value | The process ended |
|---|---|
| `CLOSED` | after it had closed the marker |
| `UNKNOWN` | without closing it, and had not recorded what it was doing |
| any other | during the work that has this number |

The marker is followed by a history of earlier crashes, whose format is its owner's.

A write reaches the page cache, which outlives a crash of the process, so nothing is synced. A power cut can
bring back an earlier value. That is harmless, because no work is blamed for a single crash.

The write must precede the work, so it runs in the event loop, and waits for as long as the file system is
frozen. Owners therefore record their work only after a crash. A memory-mapped file would be no better: a store
into it also waits, with the GIL held, and it raises SIGBUS if a full disk cannot allocate the page.
"""

import asyncio
import contextlib
from pathlib import Path
from struct import Struct
from typing import Final

from casty.base.disk import Disk
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread

logger = logger_of("casty.storage")

MARKER: Final = Struct("=Q")

CLOSED: Final = 0
UNKNOWN: Final = 1

CLOSE_SECONDS: Final = 5.0
"""How long a shutdown waits for a disk that hangs."""


def read_or_create(disk: Disk, path: Path, size: int) -> bytes:
    """Return a file's contents, padded with zeros to at least `size` bytes. May raise OSError."""
    try:
        return disk.read(path).ljust(size, b"\0")
    except FileNotFoundError:
        disk.close(disk.create(path))
        return bytes(size)


class CrashMarker:
    """Writes the marker at `offset` in a file. It does nothing until it is opened."""

    def __init__(self, disk: Disk, offset: int) -> None:
        self._disk = disk
        self._offset = offset
        self._path = Path()
        self._fd: int | None = None
        self._written = UNKNOWN
        self._has_warned = False

    def open(self, path: Path, history: bytes) -> None:
        """Replace the previous process's marker and history. May raise OSError."""
        fd = self._disk.open(path)
        try:
            # With two writes, a crash between them would forget the previous crash, or count it twice.
            self._disk.write(fd, MARKER.pack(UNKNOWN) + history, self._offset)
        except OSError:
            self._disk.close(fd)
            raise
        self._path = path
        self._fd = fd

    def set(self, work: int) -> None:
        """Record the work that is about to run. If the write fails, the work runs unrecorded."""
        if self._fd is None:
            return
        try:
            self._disk.write(self._fd, MARKER.pack(work), self._offset)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("cannot write %s, so a crash may not be traced: %s", self._path, error)
        else:
            self._written = work

    def clear(self) -> None:
        """Record that no work is running. This touches the disk only if the marker still names some."""
        if self._written != UNKNOWN:
            self.set(UNKNOWN)

    async def close(self) -> None:
        """Record that this process has not crashed, and close the file."""
        fd, self._fd = self._fd, None
        if fd is not None:
            await asyncio.wait([run_in_thread(self._write_closed, fd)], timeout=CLOSE_SECONDS)

    def _write_closed(self, fd: int) -> None:
        with contextlib.suppress(OSError):  # the next process then records its work without need
            try:
                self._disk.write(fd, MARKER.pack(CLOSED), self._offset)
            finally:
                self._disk.close(fd)
