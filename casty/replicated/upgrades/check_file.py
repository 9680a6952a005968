"""The file `checked`, which remembers the last application version that could read a member's data (ACTOR-96).

A `CheckRecord` describes that version. The file also holds *crash markers*: numbers that identify the work that
was running when a process died, so that the next process can avoid it.

A process writes markers only if the previous one crashed. It then does so until it stops, because a scan can
take any time to return to the work that caused the crash.

The file starts with a header of 64-bit slots:

| Slot | Contents |
|---|---|
| 0 | The offset and size of the `CheckRecord`, 32 bits each. The offset counts from the end of the header. |
| 1 | The `CrashMarker`, which may name the work that is running. |
| 2 to 15 | The markers of the work that was running when earlier processes crashed. |

A new record never overlaps the current one, and slot 0 changes only after the record is on the disk. A power
failure therefore leaves one of the two intact.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from struct import Struct
from typing import Any, Final, NamedTuple, cast
from zlib import crc32

from casty.base import platform
from casty.base.disk import Disk
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.serialization.packing import pack, unpack
from casty.storage.crash_marker import CLOSED, UNKNOWN, CrashMarker, read_or_create

logger = logger_of(__name__)

FILE: Final = "checked"

_HEADER: Final = Struct("=16Q")
_LOCATION: Final = Struct("=Q")
_CRASHES: Final = Struct("=14Q")
_CRC_BYTES: Final = 4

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
        self._disk = platform.current().disk or Disk()
        self._path: Path | None = None
        self._marker = CrashMarker(self._disk, offset=_LOCATION.size)
        self._is_recording = False
        self._location = slice(0, 0)
        """The bytes after the header that the saved record occupies."""
        self._saving: asyncio.Future[None] | None = None
        self._fatal: set[int] = set()

    def open(self, directory: Path) -> None:
        """Load from `directory` which version could last decode the data, and which work caused crashes.

        The directory must already be locked. If the file cannot be opened, log a warning and continue without
        it.
        """
        path = directory / FILE
        try:
            data = read_or_create(self._disk, path, _HEADER.size)
            slot, marker, *crashes = _HEADER.unpack_from(data)
            if marker not in (CLOSED, UNKNOWN):
                crashes = [marker, *crashes[:-1]]
            # What was read still holds if the write below fails, as it may on a full disk.
            self.record = self._load_record(slot, data[_HEADER.size :]) or CheckRecord()
            self._fatal = {work for work, count in Counter(crashes).items() if work and count > 1}
            self._marker.open(path, _CRASHES.pack(*crashes))
        except OSError as error:
            logger.warning("cannot open the compatibility check's file, so results will not be kept: %s", error)
            return
        self._path = path
        self._is_recording = marker != CLOSED

    async def close(self) -> None:
        """Finish any `save`, and record that this process has not crashed."""
        self._path = None
        await self._finish_saving()
        await self._marker.close()

    async def _finish_saving(self) -> None:
        """Wait for the thread of an earlier `save`, which keeps writing even if its caller was cancelled."""
        if self._saving is not None and not self._saving.done():
            await asyncio.wait([self._saving])

    def _load_record(self, slot: int, body: bytes) -> CheckRecord | None:
        offset, size = divmod(slot, 1 << 32)
        location = slice(offset, offset + size)
        data = body[location]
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
        self._saving = run_in_thread(self._write, self._path, location, data)
        await asyncio.shield(self._saving)

    def _write(self, path: Path, location: slice, data: bytes) -> None:
        """Write an encoded record to unused space in the file, point the header at it, and zero the old one.

        A crash therefore leaves either the old record or the new one. This runs in a thread, and only logs a
        failure to write.
        """
        disk = self._disk
        previous = self._location
        try:
            fd = disk.open(path)
            try:
                disk.write(fd, data, _HEADER.size + location.start)
                disk.sync_data(fd)
                disk.write(fd, _LOCATION.pack(location.start << 32 | len(data)), 0)
                self._location = location
                disk.sync_data(fd)
                # The old record has checksums of keys, which should not outlive the erasure of their actors.
                disk.write(fd, bytes(previous.stop - previous.start), _HEADER.size + previous.start)
            finally:
                disk.close(fd)
            disk.sync_directory(path.parent)  # `open` may have created the file
        except OSError as error:
            logger.warning("cannot save the compatibility check, so the next start repeats it: %s", error)

    def set_running(self, marker: int) -> None:
        """Report the work that is about to run, or 0 once it has finished.

        If the previous process crashed, and this one crashes meanwhile, the next finds `marker` in the file.
        """
        if self._is_recording:
            self._marker.set(marker or UNKNOWN)

    def is_fatal(self, marker: int) -> bool:
        """Return whether at least two earlier processes crashed during the work that `marker` identifies."""
        return marker in self._fatal
