"""Reads a trace of the conformance suite or of `wire-dump live`."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from conformance.trace.json_lines import from_line
from conformance.trace.record import Opened, Raw, Record, Sent
from conformance.trace.store import Header
from wire_dump.read.events import EXCERPT_BYTES, TLS_RECORD, BadBytes, Event, FrameEvent
from wire_dump.read.input import Input
from wire_dump.read.tls import starts_with_tls_record

TRACE_LINE_BYTES_MAX: Final = 1 << 26
"""The maximum length of a trace line. A 16 MiB frame takes 32 MiB of hex digits."""
CONNECTIONS_MAX: Final = 65_536


class Clock:
    """A holder for what is known about an input's timing, which is filled in during reading."""

    def __init__(self) -> None:
        self.began: datetime | None = None
        """The wall-clock time at which the input starts."""
        self.is_ordered = True
        """Whether the order of the events is that in which a single observer saw them.

        It becomes False at the end of a capture whose packets are out of order, as in merged captures.
        """


def from_trace(data: Input, resync: bool, clock: Clock) -> Iterator[Event]:
    del resync
    converted = Converter()
    time = 0.0
    number = 0
    while line := data.line(TRACE_LINE_BYTES_MAX):
        number += 1
        try:
            text = _text_of(line)
            if number == 1:
                clock.began = Header.from_line(text).began
                continue
            record = from_line(text)
        except ValueError as error:
            at = data.offset - len(line)
            following = "the rest of the trace is not read"
            expected = f"a record in line {number}" if number > 1 else "the first line of a trace"
            yield BadBytes(time, 0, None, None, at, expected, str(error), line[:EXCERPT_BYTES], next=following)
            return
        time = record.time
        yield converted.event(record)


def _text_of(line: bytes) -> str:
    if not line.endswith(b"\n"):
        longer = len(line) >= TRACE_LINE_BYTES_MAX
        raise ValueError(f"more than {len(line):,} bytes" if longer else "the file ends within the line")
    try:
        return line.decode()
    except UnicodeDecodeError as error:
        raise ValueError(
            f"byte {line[error.start]:02x}, which is not UTF-8, in column {error.start + 1}"
        ) from None


class Converter:
    """A converter from trace records to events, which tracks each frame's offset in its stream."""

    def __init__(self) -> None:
        self._offsets: dict[int, dict[str | None, int]] = {}

    def event(self, record: Record) -> Event:
        """Convert the next record of the trace to an event."""
        match record:
            case Sent(time, connection, source, target, frame, fate, detail):
                offset = self._advance(connection, source, frame.size)
                return FrameEvent(time, connection, source, target, frame, offset, fate=fate, detail=detail)
            case Raw(time, connection, source, target, data, problem):
                offset = self._advance(connection, source, len(data))
                excerpt = data[:EXCERPT_BYTES]
                got = TLS_RECORD if offset == 0 and starts_with_tls_record(data) else problem
                return BadBytes(
                    time, connection, source, target, offset, "a frame", got, excerpt, 0, len(excerpt)
                )
            case Opened(_, connection, _, _, _):
                self._offsets[connection] = {}
                return record
            case _:
                return record

    def _advance(self, connection: int, source: str | None, size: int) -> int:
        ends = self._offsets.setdefault(connection, {})
        if len(self._offsets) > CONNECTIONS_MAX:
            del self._offsets[next(iter(self._offsets))]
        offset = ends.get(source, 0)
        ends[source] = offset + size
        return offset
