"""Background scrubbing: slowly rereads the storage files to detect corruption early.

Otherwise, corruption would only surface as a failed restart, when other replicas might be damaged too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final
from zlib import crc32

from casty.base import platform
from casty.base.logs import logger_of
from casty.raft.types import Snapshot
from casty.storage import snapshots
from casty.storage.directory import Directory
from casty.storage.records import scan
from casty.storage.segments import closed_names

logger = logger_of("casty.storage")

PAUSE_SECONDS: Final = 3600.0
"""The delay before each scrubbing pass."""

SCALE_BYTES = 1 << 30
"""Above this snapshot size, the rate grows in proportion, so that a pass takes no longer."""


class Scrubber:
    """Periodically verifies the closed segments and the snapshot, reading at `bytes_per_second`.

    Each corrupt segment is logged once as an error. A corrupt snapshot is reported so that it can be replaced.
    The scrubber never modifies files or stops the server.
    """

    def __init__(
        self,
        directory: Directory,
        remedy: str,
        snapshot: Callable[[], Snapshot | None],
        report: Callable[[Snapshot, str], None],
        bytes_per_second: int,
        *,
        pause_seconds: float = PAUSE_SECONDS,
    ) -> None:
        """Set up background verification of the files in `directory`.

        If a snapshot is corrupt, the scrubber's thread calls `report` with that snapshot and a description
        of the damage.
        """
        self._directory = directory
        self._remedy = remedy
        self._snapshot = snapshot
        self._report = report
        self._rate = bytes_per_second
        self._pause = pause_seconds
        self._ended = platform.current().event()
        self.damaged: dict[str, str] = {}
        """Descriptions of corrupt segments by file name. `FileStorage` drops those that it deletes."""
        self._thread = platform.current().thread(self._run, "casty-scrubber")

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, waiting for its current read to finish."""
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(self._pause):
            for name in closed_names(self._directory.names()):
                damage = self._read(name, self._segment)
                if damage is not None and name not in self.damaged:
                    self.damaged[name] = f"{self._directory.path / name}: {damage}"
                    logger.error("%s: %s\n%s", self._directory.path / name, damage, self._remedy)
            ref = self._snapshot()
            if ref is not None:
                damage = self._read(snapshots.name_of(ref), partial(self._data, ref))
                if damage is not None:
                    self._report(ref, damage)

    def _read(self, name: str, verify: Callable[[str], str | None]) -> str | None:
        try:
            return None if self._ended.is_set() else verify(name)
        except FileNotFoundError:
            return None
        except OSError as error:
            return f"cannot be read: {error}"

    def _segment(self, name: str) -> str | None:
        found = scan(b"".join(self._pieces(name)))
        if self._ended.is_set() or found.damage is None:
            return None
        return f"corrupt at offset {found.damage.offset}: {found.damage.text}"

    def _data(self, ref: Snapshot, name: str) -> str | None:
        size = checksum = 0
        for number, piece in enumerate(self._pieces(name)):
            data = piece if number else piece[snapshots.data_offset(piece) :]
            size += len(data)
            checksum = crc32(data, checksum)
        if self._ended.is_set() or (size, checksum) == (ref.size, ref.checksum):
            return None
        return (
            f"corrupt: {size} bytes with checksum {checksum:08x}; expected {ref.size} with {ref.checksum:08x}"
        )

    def _pieces(self, name: str) -> Iterator[bytes]:
        """Yield a file's contents from disk, throttled to the configured rate."""
        snapshot = self._snapshot()
        rate = self._rate
        if snapshot is not None:
            rate = max(rate, rate * snapshot.size // SCALE_BYTES)
        for piece in self._directory.read_uncached(name):
            yield piece
            if self._ended.wait(len(piece) / rate):
                return
