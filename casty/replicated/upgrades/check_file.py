"""The file `checked`, which remembers the last application version that could read a member's data (ACTOR-96).

A `CheckRecord` describes that version. The file also holds *crash markers*: numbers that identify the work that
was running when a process died, so that the next process can avoid it.

The file is memory-mapped. It starts with a header of 64-bit slots:

| Slot | Contents |
|---|---|
| 0 | The offset and size of the `CheckRecord`, 32 bits each. The offset counts from the end of the header. |
| 1 | The crash marker of the work that is running, or 0. |
| 2 to 15 | The markers of the work that was running when earlier processes crashed. |

A new record never overlaps the current one, and slot 0 changes only after the record is on the disk. A power
failure therefore leaves one of the two intact.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, cast
from zlib import crc32

from casty.base import platform
from casty.base.disk import Disk
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.serialization.packing import pack, unpack

logger = logger_of(__name__)

FILE: Final = "checked"

_LOCATION: Final = 0
_RUNNING: Final = 1
_CRASHES: Final = 2
_HEADER_BYTES: Final = 8 * 16
_CRC_BYTES: Final = 4
_BODY_BYTES_MAX: Final = 64 << 20

_LAYOUT: Final = "record/1"


class CheckRecord(NamedTuple):
    """The saved result of the last compatibility check that passed in a data directory.

    That check tests whether an application version can decode the stored data.
    """

    storage_id: bytes = b""
    """The storage that the record describes. It says nothing about data that has since replaced it."""
    passed: bytes = b""
    """The encoded class hashes of the last application version that passed, or empty if none is known."""
    verified: bytes = b""
    """The same version's class hashes if its background scan could decode every record, or else empty."""
    unreadable: Sequence[int] = ()
    """The CRCs of the keys of the records that could not be decoded. The keys may be personal data."""


class CheckFile:
    """The file in which a member records which application version last proved that it can decode its data.

    It also records what was being decoded whenever the process crashed during such a test. Until `open` is
    called, these facts are kept only in memory.
    """

    def __init__(self) -> None:
        self.record = CheckRecord()
        self._disk = Disk()
        self._path: Path | None = None
        self._header = memoryview(bytearray(_HEADER_BYTES)).cast("Q")
        self._location = slice(0, 0)
        """The bytes after the header that the saved record occupies."""
        self._saving: asyncio.Future[None] | None = None
        self._fatal: set[int] = set()

    def open(self, directory: Path) -> None:
        """Load from `directory` which version could last decode the data, and which work caused crashes.

        The directory must already be locked. If the file cannot be opened, log a warning and continue without
        it.
        """
        self._disk = platform.current().disk or Disk()
        self._path = directory / FILE
        try:
            self._map(0)
            self.record = self._load_record() or CheckRecord()
        except OSError as error:
            logger.warning("cannot open the compatibility check's file, so results will not be kept: %s", error)
            self._path = None
            return
        header = self._header
        if header[_RUNNING]:
            header[_CRASHES:] = header[_RUNNING:-1]
            header[_RUNNING] = 0
        self._fatal = {marker for marker, count in Counter(header[_CRASHES:]).items() if marker and count > 1}

    async def close(self) -> None:
        """Finish any `save`, and unmap the file so that Windows can remove or rename its directory."""
        self._path = None
        self._header = memoryview(bytearray(_HEADER_BYTES)).cast("Q")
        await self._finish_saving()

    async def _finish_saving(self) -> None:
        """Wait for the thread of an earlier `save`, which keeps writing even if its caller was cancelled."""
        if self._saving is not None and not self._saving.done():
            await asyncio.wait([self._saving])

    def _map(self, size: int) -> memoryview:
        """Memory-map the file's header and the `size` bytes after it, extending the file if necessary."""
        assert self._path is not None, "the file is open"
        memory = self._disk.map(self._path, _HEADER_BYTES + size)
        self._header = memory[:_HEADER_BYTES].cast("Q")
        return memory

    def _read(self, location: slice) -> bytes:
        """Return the bytes at `location`, counted from the header's end, or b"" if beyond the size limit."""
        if location.stop > _BODY_BYTES_MAX:
            return b""
        return bytes(self._map(location.stop)[_HEADER_BYTES:][location])

    def _load_record(self) -> CheckRecord | None:
        offset, size = divmod(self._header[_LOCATION], 1 << 32)
        location = slice(offset, offset + size)
        data = self._read(location)
        checksum, payload = data[:_CRC_BYTES], data[_CRC_BYTES:]
        if not payload or crc32(payload) != int.from_bytes(checksum):
            return None
        self._location = location
        layout, *fields = cast("list[Any]", unpack(payload))
        return CheckRecord(*fields) if layout == _LAYOUT else None

    async def save(self, record: CheckRecord) -> None:
        """Durably replace the saved result of testing whether the application can decode the stored data.

        A failure to write is only logged, because the next start can repeat the test.
        """
        await self._finish_saving()
        if record == self.record:
            return
        self.record = record
        if self._path is None:
            return
        payload = pack([_LAYOUT, *record])
        data = crc32(payload).to_bytes(_CRC_BYTES) + payload
        offset = 0 if len(data) <= self._location.start else self._location.stop
        location = slice(offset, offset + len(data))
        try:
            memory = self._map(max(location.stop, self._location.stop))
        except OSError as error:
            _log_failure_to_save(error)
            return
        self._saving = run_in_thread(self._write, self._path, memory, location, data)
        await asyncio.shield(self._saving)

    def _write(self, path: Path, memory: memoryview, location: slice, data: bytes) -> None:
        """Write an encoded record to unused space in the file, point the header at it, and zero the old one.

        A crash therefore leaves either the old record or the new one. This runs in a thread, and only logs a
        failure to write.
        """
        slot = location.start << 32 | len(data)
        body = memory[_HEADER_BYTES:]
        previous = self._location
        try:
            self._disk.write_mapped(path, _HEADER_BYTES + location.start, data)
            self._disk.write_mapped(path, 8 * _LOCATION, slot.to_bytes(8, sys.byteorder))
            self._location = location
        except OSError as error:
            _log_failure_to_save(error)
            return
        # The old record has checksums of keys, which should not outlive the erasure of their actors.
        body[previous] = bytes(previous.stop - previous.start)

    def set_running(self, marker: int) -> None:
        """Write a crash marker that identifies the work that is about to run, or 0 once it has finished.

        If the process crashes meanwhile, the next one finds the marker in the file.
        """
        self._header[_RUNNING] = marker

    def is_fatal(self, marker: int) -> bool:
        """Return whether at least two earlier processes crashed during the work that `marker` identifies."""
        return marker in self._fatal


def _log_failure_to_save(error: OSError) -> None:
    logger.warning("cannot save the compatibility check, so the next start repeats it: %s", error)
