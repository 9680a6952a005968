"""Background scrubbing: slowly rereads the storage files to detect corrupt or missing data early.

Otherwise, damage would only surface as a failed restart, when other replicas might be damaged too.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import PurePath
from typing import Final
from zlib import crc32

from casty.base import platform
from casty.base.exceptions import is_shortage
from casty.base.logs import logger_of
from casty.raft.types import Snapshot
from casty.storage import snapshots
from casty.storage.directory import Directory
from casty.storage.records import scan
from casty.storage.refusals import UnsupportedFormatError

logger = logger_of("casty.storage")

PAUSE_SECONDS: Final = 3600.0
"""The delay before each scrubbing pass."""

SCALE_BYTES = 1 << 30
"""Above this snapshot size, the rate grows in proportion, so that a pass takes no longer."""

_SAVE_THE_STATE: Final = (
    "The node cannot restart from this log. If it is the only member, save its state before you stop it: run "
    "`casty backup create BACKUP --seeds HOST:PORT`, or call `await system.create_snapshot()` in the program. "
    "Stop the application's writes first, because later ones will be lost."
)


class Scrubber:
    """Periodically verifies the log's segments and the snapshot, reading at `bytes_per_second`.

    Each damaged segment is logged once as an error. A damaged snapshot is reported so that it can be replaced.
    The scrubber never modifies files or stops the server.
    """

    def __init__(
        self,
        directory: Directory,
        remedy: str,
        segments: Callable[[], Mapping[str, int]],
        snapshot: Callable[[], Snapshot | None],
        report: Callable[[Snapshot, str], None],
        bytes_per_second: int,
        *,
        pause_seconds: float = PAUSE_SECONDS,
    ) -> None:
        """Set up background verification of the files in `directory`.

        Args:
            directory: The data directory.
            remedy: Advice on replacing the directory, which is logged if a segment is damaged.
            segments: Returns the segment files that must exist, with the offset that their records must reach.
            snapshot: Returns the current snapshot, if there is one.
            report: Called in the scrubber's thread with a damaged snapshot and a description of the damage.
            bytes_per_second: The rate at which to read.
            pause_seconds: The delay before each pass.
        """
        self._directory = directory
        self._remedy = remedy
        self._segments = segments
        self._snapshot = snapshot
        self._report = report
        self._rate = bytes_per_second
        self._pause = pause_seconds
        self._ended = platform.current().event()
        self._damaged: dict[str, str] = {}
        """Descriptions of damaged segments by file name, without the suffix that changes when one is closed."""
        self._thread = platform.current().thread(self._run, "casty-scrubber")

    @property
    def damage(self) -> str | None:
        """A description of the damage in the oldest affected segment that the log still needs, or None."""
        for name in self._segments():
            if description := self._damaged.get(PurePath(name).stem):
                return description
        return None

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, waiting for its current read to finish."""
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(self._pause):
            for name, end in self._segments().items():
                damage = self._read(name, partial(self._segment, end))
                # The storage may have renamed or deleted the file while it was being read.
                if damage is not None and name in self._segments():
                    self._report_segment(name, damage)
            ref = self._snapshot()
            if ref is not None:
                damage = self._read(snapshots.name_of(ref), partial(self._data, ref))
                if damage is not None and ref == self._snapshot():
                    self._report(ref, damage)

    def _report_segment(self, name: str, damage: str) -> None:
        path = self._directory.path / name
        if path.stem not in self._damaged:
            self._damaged[path.stem] = f"{path}: {damage}"
            # The logger would escape the line breaks.
            remedy = " ".join(line.strip() for line in self._remedy.splitlines())
            logger.error("%s: %s. %s %s", path, damage, _SAVE_THE_STATE, remedy)

    def _read(self, name: str, verify: Callable[[str], str | None]) -> str | None:
        try:
            return None if self._ended.is_set() else verify(name)
        except FileNotFoundError:
            return "the file is missing"
        except (OSError, MemoryError) as error:
            if is_shortage(error):
                logger.warning("%s was not checked, and will be in the next pass: %r", name, error)
                return None
            return f"cannot be read: {error}"

    def _segment(self, end: int, name: str) -> str | None:
        """Describe the damage in a segment whose records should reach offset `end`, or return None."""
        data = b"".join(self._pieces(name))
        if self._ended.is_set():
            return None
        if name.endswith(".open"):
            data = data[:end]  # a later record may be half written
        found = scan(data)
        if found.damage is not None:
            return f"corrupt at offset {found.damage.offset}: {found.damage.text}"
        if found.chain.offset < end:
            return f"data is missing: the records end at offset {found.chain.offset}; expected {end}"
        return None

    def _data(self, ref: Snapshot, name: str) -> str | None:
        size = checksum = 0
        for number, piece in enumerate(self._pieces(name)):
            data = piece
            if number == 0:
                try:
                    _, start = snapshots.parse_header(piece)
                except (ValueError, UnsupportedFormatError) as error:
                    return f"corrupt: {error}"
                data = piece[start:]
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
