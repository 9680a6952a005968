"""Tracks the TCP connections of a capture, and yields the events on them."""

from collections import OrderedDict, deque
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from conformance.trace.pcap import LINKTYPE_RAW, SUITE_SENDS, Annotation, read_annotation
from conformance.trace.record import Closed, Marked, Opened
from wire_dump.read.capture import Corruption, Packet, SkipCounter
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.links import SkippedPacketError
from wire_dump.read.ordering import TimeOrder
from wire_dump.read.packet import ACK, RST, SYN, PacketParser, Segment, address
from wire_dump.read.pipe import TICK_SECONDS, Tick
from wire_dump.read.reassembly import Piece, Stream
from wire_dump.read.stream import BadRegion, FoundFrame, FrameSplitter

CONNECTIONS_MAX: Final = 4096
"""The maximum number of connections to track. Beyond it, the least recently used is treated as closed.

Closed connections count too, because they are kept to recognize late retransmissions.
"""
BUFFERED_BYTES_MAX: Final = 64 << 20
"""The memory limit for incomplete frames and out-of-order segments, over all connections.

Beyond it, the connection that buffers the most bytes loses its incomplete frames.
"""
HOLD_TICKS: Final = round(0.5 / TICK_SECONDS)
"""How long data from a pipe may wait for a missing segment or for further headers.

Half a second leaves time for a retransmission, which Linux sends after about 0.2 s on a local network.
"""
RESET_SECONDS: Final = 1.0
"""How long a connection that was reset may be silent before its incomplete frames are reported."""


class _CaptureTimes:
    """The times at which the bytes of a stream were captured, kept until those bytes are read as frames.

    A frame may be read long after its capture, because it waits behind a gap or for a search to end.
    """

    ENTRY_BYTES: Final = 100
    """The approximate memory that the time of one segment takes."""

    def __init__(self) -> None:
        self._segments: deque[tuple[int, float]] = deque()  # (offset of the segment's end, time)

    @property
    def buffered(self) -> int:
        """The memory used beyond that of a single segment, in bytes."""
        return self.ENTRY_BYTES * max(0, len(self._segments) - 1)

    @property
    def first(self) -> float | None:
        """The time of the first segment that is kept, if any."""
        return self._segments[0][1] if self._segments else None

    def add(self, end: int, time: float) -> None:
        """Record the time of the next segment, which ends at the stream offset `end`."""
        self._segments.append((end, time))

    def discard_before(self, offset: int) -> None:
        """Forget the segments that end at or before a stream offset."""
        while self._segments and self._segments[0][0] <= offset:
            self._segments.popleft()

    def completed_at(self, start: int, end: int) -> float:
        """Return when the bytes from `start` up to `end` had all been captured, and forget earlier ones."""
        self.discard_before(start)
        latest = self._segments[0][1]
        for segment_end, time in self._segments:
            latest = max(latest, time)
            if segment_end >= end:
                break
        return latest


class _Direction:
    """One direction of a TCP connection."""

    def __init__(self, source: str, target: str) -> None:
        self.source = source
        self.target = target
        self.stream = Stream()
        self.splitter: FrameSplitter | None = None
        self.received_at_ticks: deque[int] = deque([0] * HOLD_TICKS, maxlen=HOLD_TICKS)
        """The value of `stream.received` at each of the latest ticks, oldest first."""
        self.times = _CaptureTimes()
        self.closed = False
        self.detail = ""
        """The `detail` of this direction's frames: "scripted" if the conformance suite sends them."""

    @property
    def buffered(self) -> int:
        return self.stream.buffered + self.times.buffered + (self.splitter.buffered if self.splitter else 0)


@dataclass(slots=True, eq=False)
class _Connection:
    number: int
    halves: dict[bytes, _Direction]
    """The connection's two directions, keyed by the sender's packed address and port."""
    is_closed: bool = False
    is_reset: bool = False
    """Whether a reset was captured. Data that was under way may still follow it."""
    buffered: int = field(default=0)


class ConnectionTracker:
    """A tracker that turns captured packets into frames and other events on TCP connections."""

    def __init__(self, unread: SkipCounter, *, resync: bool = False) -> None:
        self._unread = unread
        self._packets = PacketParser()
        self._resync = resync
        self._open: OrderedDict[bytes, _Connection] = OrderedDict()
        self._resets: OrderedDict[_Connection, float] = OrderedDict()
        """The time of the latest segment of each connection that was recently reset, oldest first."""
        self._order = TimeOrder[tuple[_Connection, _Direction]]()
        self._count = 0
        self._buffered = 0
        self._began: int | None = None
        self.is_ordered = True
        """Whether the packets so far were captured in the order in which they were sent."""

    @property
    def began(self) -> int | None:
        """The time of the first packet, in nanoseconds since 1970."""
        return self._began

    def events(self, packets: Iterable[Packet | Corruption | Tick]) -> Iterator[Event | Tick]:
        """Yield the events in a sequence of packets by time, which is in seconds since the first packet.

        Each tick is passed on, after the events that it has released.
        """
        time = 0.0
        latest = 0.0
        latest_at_ticks = deque([-inf] * HOLD_TICKS, maxlen=HOLD_TICKS)
        unread = self._unread
        count = unread.packets = 0
        for packet in packets:
            if isinstance(packet, Tick):
                latest_at_ticks.append(latest)
                yield from self._in_order(self._release_overdue(time), time, until=latest_at_ticks[0])
                yield packet
                continue
            if isinstance(packet, Corruption):
                report = BadBytes(time, 0, None, None, *packet, next="the rest of the file is not read")
                yield from self._in_order([report], time)
                continue  # other files may follow
            if self._began is None:
                self._began = packet.nanoseconds
            count += 1
            previous_time = time
            time = self._seconds(packet.nanoseconds)
            if time < previous_time:
                self.is_ordered = False
            latest = max(latest, time)
            yield from self._in_order(self._packet(packet, time), time)
        unread.packets = count
        remaining = (event for each in list(self._open.values()) for event in self._finish(each, time))
        yield from self._in_order(remaining, time, until=inf)
        self._open.clear()
        fragments = self._packets.fragments
        if lost := fragments.lost + fragments.waiting:
            unread.add("IP fragments of incomplete packets", lost)

    def _in_order(self, events: Iterable[Event], time: float, *, until: float = -inf) -> Iterator[Event]:
        """Queue new events, and yield those that no stream can precede any more.

        Stop waiting for the streams that have held data since `until`, or for so long that the queue is full.
        """
        order = self._order
        for event in events:
            order.add(event)
        yield from order.release()
        while (holder := order.overdue(until)) is not None:
            connection, half = holder
            # A quiet connection may need seconds for a full chain of headers. Gaps stay open, because late
            # frames are better than lost ones.
            if half.splitter:
                for event in self._to_events(connection, half, half.splitter.flush(half.stream.next), time):
                    order.add(event)
            order.hold(holder, None)
            yield from order.release()

    def _update_hold(self, connection: _Connection, half: _Direction) -> None:
        """Keep back the events that are later than a frame which this direction may yet yield."""
        since = half.times.first if half.splitter and half.splitter.is_searching else None
        if since is None and (nanoseconds := half.stream.waiting_since) is not None:
            since = self._seconds(nanoseconds)
        self._order.hold((connection, half), None if half.closed else since)

    def _packet(self, packet: Packet, time: float) -> Iterator[Event]:
        if self._resets:
            yield from self._finish_silent_resets(time)
        if packet.exceeds_snap_length:
            self._unread.truncated_packets += 1
            self._unread.snap_length = len(packet.data)
        if packet.link == LINKTYPE_RAW and (annotation := read_annotation(packet.data)):
            yield from self._annotation(annotation, time)
            return
        try:
            segment = self._packets.segment(packet.link, packet.data, packet.size)
        except SkippedPacketError as why:
            self._unread.add(f"packets {why}")
            return
        if segment is not None:
            yield from self._segment(segment, packet.nanoseconds, time)

    def _finish_silent_resets(self, time: float) -> Iterator[Event]:
        """Yield the events for the data that connections still buffer `RESET_SECONDS` after a reset."""
        while self._resets:
            connection, last = next(iter(self._resets.items()))
            if time - last < RESET_SECONDS:
                return
            del self._resets[connection]
            if connection.buffered:
                yield from self._finish(connection, time)

    def _release_overdue(self, time: float) -> Iterator[Event]:
        """Handle a tick by yielding the events in data that has been held for `HOLD_TICKS`."""
        for connection in self._open.values():
            for half in connection.halves.values():
                if half.closed:
                    continue
                half.received_at_ticks.append(half.stream.received)
                if not half.buffered:
                    continue
                overdue = half.received_at_ticks[0]
                yield from self._pieces(connection, half, half.stream.flush(overdue), time)
                if half.splitter:
                    yield from self._to_events(connection, half, half.splitter.flush(overdue), time)
                self._update_hold(connection, half)

    def _seconds(self, nanoseconds: int) -> float:
        """Convert a packet's timestamp to seconds since the first packet."""
        return (nanoseconds - (self._began or 0)) / 1_000_000_000

    def _annotation(self, annotation: Annotation, time: float) -> Iterator[Event]:
        """Apply an annotation in a capture of the conformance suite, and yield its mark if it has one."""
        if annotation.event != SUITE_SENDS:
            yield Marked(time, annotation.node, annotation.event, "")
            return
        source = annotation.source.address + annotation.source.port.to_bytes(2)
        target = annotation.target.address + annotation.target.port.to_bytes(2)
        connection = self._open.get(source + target if source < target else target + source)
        if connection is not None:
            connection.halves[source].detail = "scripted"

    def _segment(self, segment: Segment, nanoseconds: int, time: float) -> Iterator[Event]:
        source = segment.source
        target = segment.target
        flags = segment.flags
        key = source + target if source < target else target + source
        connection = self._open.get(key)
        if connection is not None and (flags & SYN or connection.is_closed or connection.is_reset):
            if self._is_new_connection(connection, segment):
                yield from self._finish(connection, time)
                connection = None
            elif connection.is_closed:
                connection.halves[source].stream.discard(segment)
                self._count_unread(connection.halves[source])
                return
        if connection is None:
            if not (segment.data or segment.missing or flags & SYN):
                return  # no data yet, or the end of an older connection
            connection = yield from self._add_connection(key, segment, time)
        self._open.move_to_end(key)
        half = connection.halves[source]
        pieces = half.stream.accept(segment, nanoseconds)
        yield from self._pieces(connection, half, pieces, time)
        if half.stream.is_port_reused:
            yield from self._finish(connection, time)
            yield from self._segment(segment, nanoseconds, time)
            return
        if flags & ACK:
            other = connection.halves[target]
            other.stream.record_ack(segment)
            if other.stream.buffered:
                yield from self._pieces(
                    connection, other, other.stream.acknowledged(segment, nanoseconds), time
                )
        if flags & RST:
            if not half.stream.is_reset_by(segment):
                self._unread.add("TCP resets of another connection")
                return
            if not connection.is_reset:
                connection.is_reset = True
                yield Closed(time, connection.number, half.source, "reset")
        elif half.stream.ended and not half.closed:
            half.closed = True
            if half.splitter:
                yield from self._to_events(connection, half, half.splitter.finish(), time)
            self._update_hold(connection, half)
            if not connection.is_reset:
                yield Closed(time, connection.number, half.source, "fin")
            if all(each.closed for each in connection.halves.values()):
                yield from self._finish(connection, time)
        if connection.is_reset and not connection.is_closed:
            self._resets[connection] = time
            self._resets.move_to_end(connection)

    def _is_new_connection(self, connection: _Connection, segment: Segment) -> bool:
        """Return whether the segment starts a new connection that reuses the same addresses and ports."""
        half = connection.halves[segment.source]
        other = connection.halves[segment.target]
        if half.stream.is_new_connection(segment):
            return True
        is_dial = segment.flags & (SYN | ACK) == SYN
        if half.stream.is_expected(segment):
            return False  # a late copy, as in the merged captures of two hosts
        if connection.is_closed or connection.is_reset:
            return is_dial or bool(segment.data)
        # The listener sends no data before the SYN.
        return is_dial and not half.stream.begun and other.stream.next > 0

    def _add_connection(self, key: bytes, segment: Segment, time: float) -> Generator[Event, None, _Connection]:
        """Start tracking the segment's connection, yield its `Opened` event, and return it.

        If too many connections are tracked, first evict the least recently used and yield its remaining events.
        """
        if len(self._open) >= CONNECTIONS_MAX:
            oldest = next(iter(self._open))
            yield from self._finish(self._open[oldest], time)  # it must stay listed while it flushes
            del self._open[oldest]
        self._count += 1
        source = address(segment.source)
        target = address(segment.target)
        halves = {segment.source: _Direction(source, target), segment.target: _Direction(target, source)}
        # Without a SYN, the first sender is probably the dialler, because it sends the first hello.
        answers = segment.flags & SYN and segment.flags & ACK
        dialler = segment.target if answers else segment.source
        self._open[key] = connection = _Connection(self._count, halves)
        listener = halves[dialler].target
        yield Opened(time, connection.number, halves[dialler].source, listener, None)
        return connection

    def _pieces(
        self, connection: _Connection, half: _Direction, pieces: Iterator[Piece], time: float
    ) -> Iterator[Event]:
        for piece in pieces:
            if half.splitter is None:
                half.splitter = FrameSplitter(trusted=False, whole=half.stream.whole, resync=self._resync)
            captured = self._seconds(half.stream.captured)
            if isinstance(piece, bytes):
                half.times.add(half.stream.next, captured)
            yield from self._to_events(connection, half, half.splitter.feed(piece), captured)
            half.times.discard_before(half.splitter.received - half.splitter.buffered)
        self._update_hold(connection, half)
        self.is_ordered &= half.stream.is_ordered
        buffered = sum(each.buffered for each in connection.halves.values())
        self._buffered += buffered - connection.buffered
        connection.buffered = buffered
        if self._buffered > BUFFERED_BYTES_MAX:
            yield from self._free_memory(time)

    def _free_memory(self, time: float) -> Iterator[Event]:
        largest = max(self._open.values(), key=lambda connection: connection.buffered)
        self._buffered -= largest.buffered
        largest.buffered = 0
        for half in largest.halves.values():
            if half.splitter and half.splitter.buffered:
                why = f"{BUFFERED_BYTES_MAX:,} bytes are in memory; the rest of this direction is not read"
                yield from self._to_events(largest, half, half.splitter.abandon(why), time)
                half.times = _CaptureTimes()
                self._update_hold(largest, half)

    def _finish(self, connection: _Connection, time: float) -> Iterator[Event]:
        """Mark a connection as closed, and yield the events for any data that it still buffers."""
        if connection.is_closed:
            return
        connection.is_closed = True
        self._resets.pop(connection, None)
        for half in connection.halves.values():
            if not half.closed:
                half.closed = True
                yield from self._pieces(connection, half, half.stream.finish(), time)
                if half.splitter:
                    yield from self._to_events(connection, half, half.splitter.finish(), time)
            self._count_unread(half)
            half.splitter = None
            half.times = _CaptureTimes()
        self._buffered -= connection.buffered
        connection.buffered = 0

    def _count_unread(self, half: _Direction) -> None:
        """Move the counts of a closed direction's ignored segments to the totals of the input."""
        for reason, count in (
            ("after bytes that are not frames", half.splitter.dropped if half.splitter else 0),
            ("from before the start of the capture", half.stream.before),
            ("that arrived too late", half.stream.late),
        ):
            if count:
                self._unread.add(f"TCP segments {reason}", count)
        half.stream.before = 0
        half.stream.late = 0
        self.is_ordered &= half.stream.is_ordered

    def _to_events(
        self, connection: _Connection, half: _Direction, items: Iterable[FoundFrame | BadRegion], time: float
    ) -> Iterator[Event]:
        for item in items:
            if isinstance(item, FoundFrame):
                yield FrameEvent(
                    half.times.completed_at(item.offset, item.offset + item.frame.size),
                    connection.number,
                    half.source,
                    half.target,
                    item.frame,
                    item.offset,
                    detail=half.detail,
                )
            else:
                # The note on skipped bytes precedes the frames that a search has found. With the time at
                # which the search ended, it would delay them behind later frames of other streams.
                first = None if item.serious else half.times.first
                when = max(time if first is None else first, self._order.released_until)
                yield BadBytes(when, connection.number, half.source, half.target, *item)
