"""Opens an input: detects its format and reads it as events."""

import io
import re
import sys
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import partial
from itertools import chain
from typing import Any, Final

from wire_dump.errors import SourceError, UsageError
from wire_dump.read.capture import MAGICS, Corruption, Packet, SkipCounter, read_pcap
from wire_dump.read.connections import ConnectionTracker
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.hex_text import NotHex, numbered_lines, read_hex
from wire_dump.read.input import PEEK_BYTES, Input, compression_of, decompress
from wire_dump.read.merge import Packets, merge_captures
from wire_dump.read.naming import NodeNames, named
from wire_dump.read.pcapng import read_pcapng
from wire_dump.read.pipe import Pipe, Tick, is_pipe
from wire_dump.read.stream import BadRegion, FoundFrame, FrameSplitter
from wire_dump.read.traces import Clock, from_trace
from wire_dump.read.wireshark import TSHARK_PREAMBLE, TSHARK_TITLE, read_dump, starts_dump

_PCAPNG: Final = b"\x0a\x0d\x0d\x0a"
_HEX_TEXT: Final = re.compile(rb"[\t\n\r\x20-\x7e\x80-\xff]*")
_HEX_START: Final = re.compile(rb"(?:\s|#[^\n]*\n)*(?:0[xX]|\\x)?[0-9A-Fa-f]{2}")
_TCPDUMP_TEXT: Final = b"\n\t0x0000:"  # `read_hex` explains what to use instead of `tcpdump -X`


class Kind(StrEnum):
    """The supported input formats, named as in `--input`."""

    PCAP = "pcap"
    PCAPNG = "pcapng"
    TRACE = "trace"
    HEX = "hex"
    RAW = "raw"


def kind_of(start: bytes) -> Kind:
    """Detect an input's format from its first bytes.

    Raw frames are not mistaken for text, because one of the lengths in the first header contains a zero byte
    unless both the name and the payload are very large.
    """
    if start[:4] in MAGICS:
        return Kind.PCAP
    if start[:4] == _PCAPNG:
        return Kind.PCAPNG
    if start.lstrip()[:1] == b"{" and b'"casty-trace"' in start:
        return Kind.TRACE
    if _HEX_TEXT.fullmatch(start) and (_HEX_START.match(start) or _TCPDUMP_TEXT in start):
        return Kind.HEX
    if _HEX_TEXT.fullmatch(start) and (TSHARK_TITLE in start or TSHARK_PREAMBLE.match(start.decode("latin-1"))):
        return Kind.HEX
    return Kind.RAW


@dataclass(slots=True)
class Source:
    """An open input and its events, in which frames are numbered and addresses are replaced with node ids."""

    kind: Kind
    events: Iterator[Event]
    clock: Clock
    data: Input | None
    """The bytes being read, or None if the source merges several files."""
    unread: SkipCounter
    """The counts of skipped packets and segments, which are final once `events` is exhausted."""

    @property
    def began(self) -> datetime | None:
        """The wall-clock start of the input, or None if it has no timestamps or nothing has been read yet."""
        return self.clock.began


@contextmanager
def open_source(
    path: str, *, kind: Kind | None = None, resync: bool = False, names: Mapping[str, str] | None = None
) -> Generator[Source]:
    """Open a file, or standard input for "-", as a source of events, and close it on exit.

    Raises:
        SourceError: The input cannot be opened.
        KeyboardInterrupt: Ctrl-C ended the events of a pipe. It is raised on exit, so that the caller can first
            print the remaining events and its summary.
    """
    file = _open_file(path)
    data = Input(Pipe(file) if is_pipe(file) else file)
    try:
        yield source_of(data, kind=kind, resync=resync, names=names, path=path)
    finally:
        data.close()
    if data.pipe and data.pipe.is_interrupted:
        raise KeyboardInterrupt


@contextmanager
def open_captures(
    paths: Sequence[str],
    *,
    kind: Kind | None = None,
    resync: bool = False,
    names: Mapping[str, str] | None = None,
) -> Generator[Source]:
    """Open several pcap or pcapng files as one source of events, and close them on exit.

    Raises:
        SourceError: A file cannot be opened.
        UsageError: A file is not a capture.
    """
    clock = Clock()
    unread = SkipCounter()
    with closing(merge_captures(paths, partial(_read_capture, kind=kind), unread)) as packets:
        events = named(_from_packets(packets, resync, clock, unread), NodeNames(names))
        yield Source(Kind.PCAP, _numbered(events), clock, None, unread)


def _read_capture(path: str, unread: SkipCounter, *, kind: Kind | None) -> Packets:
    """Yield the packets of one of several captures, naming the file in any report of corruption."""
    with closing(Input(_open_file(path))) as file:
        data, start = _decompressed(file, kind, path)
        kind = kind or kind_of(start)
        # tcpdump leaves the newest file empty until its buffer fills.
        if start:
            if kind not in (Kind.PCAP, Kind.PCAPNG):
                raise UsageError(f"{path} is not a pcap or pcapng file; other inputs are read one at a time")
            for packet in _packets(data, kind, unread):
                if isinstance(packet, Corruption):
                    yield packet._replace(expected=f"{packet.expected} in {path}")
                elif isinstance(packet, Packet):
                    yield packet
        if data.failure:
            yield Corruption(data.offset, f"compressed data in {path}", data.failure, b"", 0, 0)


def _open_file(path: str) -> Any:
    try:
        if path == "-":
            return getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)
        return io.FileIO(path)
    except OSError as error:
        raise SourceError(f"{path}: {error.strerror}") from None


def source_of(
    data: Input,
    *,
    kind: Kind | None = None,
    resync: bool = False,
    names: Mapping[str, str] | None = None,
    path: str = "input",
) -> Source:
    """Detect the compression and format of an open input, and return it as a source of events.

    Raises:
        SourceError: The input cannot be read or decompressed.
    """
    data, start = _decompressed(data, kind, path)
    guessed = kind is None
    if kind is None:
        kind = kind_of(start)
    clock = Clock()
    unread = SkipCounter()
    if kind in (Kind.PCAP, Kind.PCAPNG):
        packets = _packets(data, kind, unread)
        events = named(_from_packets(packets, resync, clock, unread), NodeNames(names))
        events = _with_failure(events, data)
    else:
        read = _from_guessed if guessed and kind is Kind.RAW else _EVENTS[kind]
        events = _with_failure(read(data, resync, clock), data)
        if kind is not Kind.TRACE:
            events = named(_from_sender(events), NodeNames(names))
    return Source(kind, _numbered(events), clock, data, unread)


def _decompressed(data: Input, kind: Kind | None, path: str) -> tuple[Input, bytes]:
    """Return the input, wrapped in a decompressor if it needs one, and its first bytes."""
    try:
        start = _first_bytes(data)
        if (compression := None if kind is Kind.RAW else compression_of(start)) is not None:
            inner = decompress(data, compression)
            if inner is None or compression_of(start := _first_bytes(inner)) is not None:
                raise SourceError(
                    f"{path} is compressed ({compression}): decompress it and pipe the result to `wire-dump -`"
                )
            data = inner
    except OSError as error:
        raise SourceError(f"{path}: {error.strerror}") from None
    return data, start


def _first_bytes(data: Input) -> bytes:
    """Peek at enough of an input to detect its format.

    A capture needs only its magic number. Waiting for more would delay the first packets of a live capture.
    """
    magic = data.peek(len(_PCAPNG))
    return magic if magic in (*MAGICS, _PCAPNG) else data.peek(PEEK_BYTES)


def _with_failure(events: Iterable[Event], data: Input) -> Iterator[Event]:
    """Yield the events, followed by a `BadBytes` event if decompression failed."""
    time = 0.0
    for event in events:
        time = event.time
        yield event
    if data.failure:
        following = "the rest of the file is not read"
        yield BadBytes(time, 0, None, None, data.offset, "compressed data", data.failure, next=following)


def _numbered(events: Iterable[Event]) -> Iterator[Event]:
    number = 0
    for event in events:
        if isinstance(event, FrameEvent):
            number += 1
            event.number = number
        yield event


def _packets(data: Input, kind: Kind, unread: SkipCounter) -> Iterator[Packet | Corruption | Tick]:
    return read_pcapng(data, unread) if kind is Kind.PCAPNG else read_pcap(data)


def _from_packets(
    packets: Iterable[Packet | Corruption | Tick], resync: bool, clock: Clock, unread: SkipCounter
) -> Iterator[Event | Tick]:
    connections = ConnectionTracker(unread, resync=resync)
    for event in connections.events(packets):
        if clock.began is None and connections.began is not None:
            clock.began = _moment(connections.began)
        yield event
    clock.is_ordered = connections.is_ordered


def _moment(nanoseconds: int) -> datetime | None:
    try:
        return datetime.fromtimestamp(0, UTC) + timedelta(microseconds=nanoseconds // 1000)
    except OverflowError:
        return None


def _from_raw(data: Input, resync: bool, clock: Clock, *, trusted: bool = True) -> Iterator[Event]:
    del clock
    direction = FrameSplitter(trusted=trusted, whole=not resync, resync=resync)
    while part := data.read_available():
        yield from _as_events(direction.feed(part))
    yield from _as_events(direction.finish())


def _from_guessed(data: Input, resync: bool, clock: Clock) -> Iterator[Event]:
    """Read an input of unrecognized format as raw frames, provided that it starts with a plausible header."""
    return _from_raw(data, resync, clock, trusted=False)


def _from_hex(data: Input, resync: bool, clock: Clock) -> Iterator[Event]:
    del clock
    has_tshark_title = TSHARK_TITLE in data.peek(PEEK_BYTES)
    lines = numbered_lines(iter(data.line, b""))
    first = next(lines, None)
    if first is not None:
        _, text = first
        read = _from_wireshark if has_tshark_title or starts_dump(text) else _from_one_way_hex
        yield from read(chain([first], lines), resync)


def _from_one_way_hex(lines: Iterator[tuple[int, str]], resync: bool) -> Iterator[Event]:
    direction = FrameSplitter(whole=not resync, resync=resync)
    for item in read_hex(lines):
        if isinstance(item, NotHex):
            yield _unreadable_line(item, direction.received)
            return
        yield from _as_events(direction.feed(item))
    yield from _as_events(direction.finish())


def _from_wireshark(lines: Iterator[tuple[int, str]], resync: bool) -> Iterator[Event]:
    # The first byte may not start a frame: the dump may be of a whole packet, or start in mid-connection.
    new_splitter = partial(FrameSplitter, trusted=False, whole=not resync, resync=resync)
    directions: dict[tuple[str, str], FrameSplitter] = defaultdict(new_splitter)
    for item in read_dump(lines):
        if isinstance(item, NotHex):
            yield _unreadable_line(item, sum(direction.received for direction in directions.values()))
            return
        direction = directions[item.source, item.target]
        yield from _as_events(direction.feed(item.data), item.source, item.target)
    for (source, target), direction in directions.items():
        yield from _as_events(direction.finish(), source, target)


def _unreadable_line(error: NotHex, offset: int) -> BadBytes:
    at = error.column
    got = f"{error.text[at : at + 20]!r} in line {error.line}, column {at + 1}"
    following = "the rest of the text is not read"
    if error.advice:
        following += f"; {error.advice}"
    shown, start = _around(error.text, at)
    return BadBytes(
        0.0, 1, None, None, offset, error.expected, got, start=start, end=start + 1, next=following, text=shown
    )


def _around(text: str, column: int) -> tuple[str, int]:
    """Return an excerpt of a line around `column`, and the column's position in the excerpt."""
    start = max(0, column - 60)
    return text[start : start + 100], column - start


def _as_events(
    items: Iterable[FoundFrame | BadRegion], source: str | None = None, target: str | None = None
) -> Iterator[Event]:
    for item in items:
        if isinstance(item, FoundFrame):
            yield FrameEvent(0.0, 1, source, target, item.frame, item.offset)
        else:
            yield BadBytes(0.0, 1, source, target, *item)


def _from_sender(events: Iterable[Event]) -> Iterator[Event]:
    """Attribute all events of a one-way stream to the address "sender", which may later resolve to
    a node id.
    """
    for event in events:
        if isinstance(event, FrameEvent | BadBytes) and event.source is None:
            event.source = "sender"
        yield event


_EVENTS: Final = {
    Kind.TRACE: from_trace,
    Kind.HEX: _from_hex,
    Kind.RAW: _from_raw,
}
