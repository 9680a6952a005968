"""Stores a trace in memory and in a JSON Lines file that stays readable if the writer is killed."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from time import monotonic
from typing import Any, BinaryIO, Final, Self, overload
lazy import asyncio

from conformance.trace.json_lines import from_line, line_parts
from conformance.trace.record import Marked, Raw, Record, Sent

VERSION: Final = 1
LINE_CHARS_MAX: Final = 1 << 28
"""The maximum line length in bytes, which bounds the memory used for a corrupt file. A 16 MiB frame
needs 2^25.
"""


class TraceError(Exception):
    """A file is not a trace, or is corrupt. `line` is the line number, and `reason` describes the problem."""

    def __init__(self, path: str | Path, line: int, reason: str) -> None:
        super().__init__(f"{path}, line {line}: {reason}")
        self.line = line
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Header:
    """The first line of a trace file. `began` is the timezone-aware time at which recording started."""

    began: datetime

    def to_line(self) -> str:
        """Return the header as a line of JSON, without a newline."""
        return json.dumps({"casty-trace": VERSION, "began": self.began.isoformat()})

    @classmethod
    def from_line(cls, line: str) -> Self:
        """Parse the first line of a trace file.

        Raises:
            ValueError: The line is not a header of a supported version.
        """
        try:
            fields: Any = json.loads(line)
            version = fields["casty-trace"]
        except ValueError, TypeError, KeyError, RecursionError:
            raise ValueError(f'{line[:60]!r}; expected {{"casty-trace": {VERSION}, …}}') from None
        if version != VERSION:
            raise ValueError(f"unsupported trace version {version!r}; expected {VERSION}")
        began = fields.get("began")
        try:
            time = datetime.fromisoformat(began)
        except ValueError, TypeError:
            raise ValueError(f"'began' is {began!r:.60}; expected a time in ISO format") from None
        return cls(time if time.tzinfo else time.replace(tzinfo=UTC))


class Trace:
    """An append-only sequence of records in order of arrival, optionally mirrored to a file.

    Args:
        path: The file to write. Each record is flushed to it before `append` returns.
        keep: Whether to keep the records in memory. If False, they only go to the file and to watchers.
        file_bytes_max: The size at which the file is ended with a note. Later records are not written.
    """

    def __init__(
        self, path: str | Path | None = None, *, keep: bool = True, file_bytes_max: int | None = None
    ) -> None:
        self.frame_bytes = 0
        """The total size in bytes of all frames and raw data appended so far."""
        self.written = 0
        """The number of records written to the file."""
        self._file_bytes_max = file_bytes_max
        self.header = Header(datetime.now(UTC))
        self._start_time = monotonic()
        self._keep = keep
        self._records: list[Record] = []
        self._watchers: list[Callable[[Record], None]] = []
        self._connections = 0
        self._file: BinaryIO | None = None
        if path is not None:
            self._file = Path(path).open("wb")  # noqa: SIM115 - closed by `close`
            self._write([self.header.to_line()])

    def now(self) -> float:
        """Return the seconds since the trace began, measured on a monotonic clock."""
        return monotonic() - self._start_time

    def next_connection(self) -> int:
        """Allocate a number for a new connection, counting from 1."""
        self._connections += 1
        return self._connections

    def append(self, record: Record) -> None:
        """Add a record and pass it to the watchers. Records must be added in the order observed."""
        if self._keep:
            self._records.append(record)
        if isinstance(record, Sent | Raw):
            self.frame_bytes += record.frame.size if isinstance(record, Sent) else len(record.data)
        if self._file is not None:
            self._write(line_parts(record))
            self.written += 1
            if self._file_bytes_max is not None and self._file.tell() > self._file_bytes_max:
                self._write(
                    line_parts(
                        Marked(
                            record.time,
                            None,
                            "note",
                            "the trace file reached its size limit; later records are omitted",
                        )
                    )
                )
                self.close()
        for watcher in tuple(self._watchers):
            watcher(record)

    def watch(self, watcher: Callable[[Record], None]) -> Callable[[], None]:
        """Call `watcher` with every future record, and return a function that unsubscribes it."""
        self._watchers.append(watcher)
        return lambda: self._watchers.remove(watcher)

    async def wait(self, wanted: Callable[[Record], bool], *, seconds: float, start: int = 0) -> Record:
        """Return the first record at index `start` or later for which `wanted` is true, waiting if necessary.

        Raises:
            TimeoutError: No such record was appended within `seconds`.
        """
        for record in islice(self._records, start, None):
            if wanted(record):
                return record
        found: asyncio.Future[Record] = asyncio.get_running_loop().create_future()

        def on_record(record: Record) -> None:
            if not found.done() and wanted(record):
                found.set_result(record)

        unsubscribe = self.watch(on_record)
        try:
            async with asyncio.timeout(seconds):
                return await found
        except TimeoutError:
            last = self._records[-1] if self._records else None
            raise TimeoutError(
                f"no matching trace record appeared within {seconds} s; the last record was {last!r:.200}"
            ) from None
        finally:
            unsubscribe()

    def close(self) -> None:
        """Close the trace file. Existing records stay readable, and new ones are kept only in memory."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _write(self, parts: Iterable[str]) -> None:
        assert self._file is not None
        # A lone surrogate has no UTF-8 form; it becomes its JSON escape.
        self._file.writelines(part.encode(errors="backslashreplace") for part in parts)
        self._file.write(b"\n")
        self._file.flush()

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[Record]:
        return iter(self._records)

    @overload
    def __getitem__(self, index: int) -> Record: ...
    @overload
    def __getitem__(self, index: slice) -> list[Record]: ...
    def __getitem__(self, index: int | slice) -> Record | list[Record]:
        return self._records[index]


def read_trace(path: str | Path) -> Iterator[Record]:
    """Yield the records of a trace file, holding only one in memory at a time.

    Raises:
        TraceError: A line is not a valid record. All earlier records have been yielded by then.
    """
    with Path(path).open("rb") as file:
        lines = _lines(path, file)
        number, line = next(lines, (1, ""))
        try:
            Header.from_line(line)
            for number, line in lines:  # noqa: B007 - the error names it
                yield from_line(line)
        except ValueError as error:
            raise TraceError(path, number, str(error)) from None


def _lines(path: str | Path, file: BinaryIO) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(iter(lambda: file.readline(LINE_CHARS_MAX), b""), start=1):
        if len(line) >= LINE_CHARS_MAX:
            raise TraceError(path, number, f"longer than {LINE_CHARS_MAX:,} bytes")
        if not line.endswith(b"\n"):
            raise TraceError(path, number, f"the file ends within a line, {line[-40:]!r}")
        try:
            yield number, line.decode()
        except UnicodeDecodeError as error:
            raise TraceError(path, number, f"not UTF-8 at byte {error.start}") from None
