"""Reassembles one direction of a TCP connection from its segments.

Offsets count from the first byte of the stream, which hides sequence numbers that wrap after 4 GiB.
Retransmitted bytes are delivered once, from the first copy. Out-of-order segments are buffered, within limits.
Missing bytes become a `Gap` when they can no longer arrive, or when the buffer is full.
"""

from bisect import bisect_right, insort
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from wire_dump.read.packet import FIN, SYN, Segment

WAITING_BYTES_MAX: Final = 1 << 20
WAITING_SEGMENTS_MAX: Final = 1024
"""The maximum number of out-of-order segments to buffer before assuming that the capture missed one."""
WAITING_NANOSECONDS_MAX: Final = 1_000_000_000
"""How long to wait for missing bytes that the receiver has acknowledged, before reporting a gap."""
WINDOW_BYTES_MAX: Final = 1 << 26
"""An upper bound on the TCP receive window. A segment further behind belongs to another connection."""

_WRAP: Final = 1 << 32


class Gap(NamedTuple):
    """A run of bytes that were sent but are missing from the capture."""

    size: int


type Piece = bytes | Gap


class _Waiting(NamedTuple):
    start: int
    data: bytes
    missing: int
    nanoseconds: int

    @property
    def end(self) -> int:
        return self.start + len(self.data) + self.missing

    def between(self, start: int, end: int) -> _Waiting:
        """Return the part of this segment from the stream offset `start` up to `end`."""
        data = self.data[start - self.start : end - self.start]
        return _Waiting(start, data, end - start - len(data), self.nanoseconds)


class Stream:
    """The reassembly state for one direction of a TCP connection. `next` is the offset of the next byte to
    deliver.
    """

    def __init__(self) -> None:
        self.next = 0
        self.captured = 0
        """The time at which the most recently yielded piece was captured, in nanoseconds.

        A gap has the time of the segment that revealed it.
        """
        self.is_ordered = True
        """Whether the segments so far were captured in the order in which they were sent.

        Missing segments do not count against this, and neither do retransmissions of unacknowledged bytes.
        """
        self.before = 0
        """The number of segments ignored because they precede the first captured byte of the stream."""
        self.is_port_reused = False
        """Whether a segment was so far behind that it must belong to a new connection with a missed SYN."""
        self.late = 0
        """The number of segments that arrived after their bytes had been reported as a gap."""
        self.whole = False
        """Whether the capture includes the stream's SYN, and hence its first byte."""
        self._base: int | None = None
        self._peer_expects: int | None = None
        self._acknowledged = 0  # the highest offset that the peer has acknowledged
        self._waiting: list[_Waiting] = []
        self._waiting_bytes = 0
        self._waiting_since = 0
        self._end: int | None = None
        self._gaps: deque[tuple[int, int]] = deque(maxlen=16)

    @property
    def begun(self) -> bool:
        """Whether the stream's initial sequence number is known."""
        return self._base is not None

    @property
    def ended(self) -> bool:
        """Whether all bytes up to the FIN have been delivered."""
        return self._end is not None and self.next >= self._end

    @property
    def buffered(self) -> int:
        """The number of out-of-order bytes that are buffered."""
        return self._waiting_bytes

    @property
    def waiting_since(self) -> int | None:
        """When segments began to wait for missing bytes, in nanoseconds, or None if none is waiting."""
        return self._waiting_since if self._waiting else None

    @property
    def received(self) -> int:
        """The offset after the last segment received, counting those that wait behind missing bytes."""
        return self._waiting[-1].end if self._waiting else self.next

    def is_new_connection(self, segment: Segment) -> bool:
        """Return whether the segment is the SYN of a new connection that reuses the same ports."""
        if not segment.flags & SYN or self._base is None:
            return False
        ahead = (self._base - segment.sequence - 1) % _WRAP
        # A SYN may be captured after the first data of its own connection.
        return ahead > (0 if self.whole else WAITING_BYTES_MAX)

    def is_expected(self, segment: Segment) -> bool:
        """Return whether the segment's sequence number fits what the capture has shown of this stream.

        If the stream itself was not captured, the peer's acknowledgments show where it stands.
        """
        position = self._peer_expects if self._base is None else self._base + self.next
        if position is None:
            return False
        return (segment.sequence - position + WINDOW_BYTES_MAX) % _WRAP <= 2 * WINDOW_BYTES_MAX

    def discard(self, segment: Segment) -> None:
        """Count a segment that was captured after its connection had closed."""
        if not segment.data:
            return
        start = self._offset(segment.sequence)
        end = start + len(segment.data)
        self.is_ordered = False
        if self._base is None or end > self.next:
            self.late += 1
        else:
            self._repeated(start, end)

    def is_reset_by(self, segment: Segment) -> bool:
        """Return whether an RST segment applies to this stream. One far outside the window is stale
        or forged.
        """
        if self._base is None:
            return True
        return -WAITING_BYTES_MAX <= self._offset(segment.sequence) - self.next <= WINDOW_BYTES_MAX

    def accept(self, segment: Segment, nanoseconds: int) -> Iterator[Piece]:
        """Process a segment captured at the given time, and yield the data and gaps that are now in order."""
        sequence = segment.sequence
        if segment.flags & SYN:
            sequence += 1
            if self._base is None:
                self.whole = True
        if self._base is None:
            if not segment.data and not segment.missing and not segment.flags & (SYN | FIN):
                # A bare ACK may be a keep-alive, whose sequence number is one too low. A reset may have
                # overtaken data, which would then seem to precede the stream.
                return
            self._base = sequence & 0xFFFFFFFF
        start = self._offset(sequence)
        end = start + len(segment.data) + segment.missing
        if segment.flags & FIN and self._end is None and end >= self.next:
            self._end = end
        if end == start:
            return  # the segment has no payload
        if end > self.next:
            yield from self._deliver(_Waiting(start, segment.data, segment.missing, nanoseconds))
        elif segment.data:
            if self.next - end > WINDOW_BYTES_MAX:
                self.is_port_reused = True
            self._repeated(start, end)

    def _repeated(self, start: int, end: int) -> None:
        """Count a segment that has no new bytes. A single byte before the stream's start is only a
        keep-alive.
        """
        if end - start > 1 and end <= self._acknowledged:
            self.is_ordered = False  # a sender would not repeat these bytes, but a second capture would
        if end <= 0 and end - start > 1:
            self.before += 1
        elif any(start < gap_end and gap_start < end for gap_start, gap_end in self._gaps):
            self.late += 1

    def record_ack(self, segment: Segment) -> None:
        """Remember how much of this stream the peer has acknowledged."""
        self._peer_expects = segment.acknowledged
        if self._base is not None:
            self._acknowledged = max(self._acknowledged, self._offset(segment.acknowledged))

    def acknowledged(self, segment: Segment, nanoseconds: int) -> Iterator[Piece]:
        """Process the peer's ACK. If it covers bytes that have long been missing, yield a gap and the data
        after it.
        """
        if not self._waiting or nanoseconds - self._waiting_since < WAITING_NANOSECONDS_MAX:
            return
        if self._offset(segment.acknowledged) >= self._waiting[0].start:
            yield from self._skip_gap()

    def flush(self, offset: int) -> Iterator[Piece]:
        """Stop waiting for missing bytes before `offset`: yield gaps for them, and the data that follows."""
        while self._waiting and self._waiting[0].start < offset:
            yield from self._skip_gap()

    def finish(self) -> Iterator[Piece]:
        """Yield all remaining buffered data when the stream ends, with gaps for the missing bytes."""
        while self._waiting:
            yield from self._skip_gap()
        if self._end is not None and self.next < self._end:
            yield self._gap(self._end - self.next)

    def _offset(self, sequence: int) -> int:
        """Convert a 32-bit sequence number to the matching stream offset that is closest to `next`."""
        ahead = (sequence - (self._base or 0) - self.next) % _WRAP
        return self.next + (ahead if ahead < _WRAP // 2 else ahead - _WRAP)

    def _deliver(self, part: _Waiting) -> Iterator[Piece]:
        if part.start == self.next and not self._waiting:
            yield from self._pieces(part)
            return
        if part.start < self.received:
            self.is_ordered = False
        if not self._waiting:
            self._waiting_since = part.nanoseconds
        for new in self._new_parts(part):
            insort(self._waiting, new)
            self._waiting_bytes += len(new.data)
        yield from self._drain(part.nanoseconds)
        while self._waiting_bytes > WAITING_BYTES_MAX or len(self._waiting) > WAITING_SEGMENTS_MAX:
            yield from self._skip_gap()

    def _new_parts(self, part: _Waiting) -> list[_Waiting]:
        """Return the parts of a segment that are neither delivered nor buffered.

        Buffered segments therefore never overlap, and each byte keeps the time of its first copy.
        """
        new: list[_Waiting] = []
        start = max(part.start, self.next)
        first = bisect_right(self._waiting, start, key=lambda held: held.end)
        for held in self._waiting[first:]:
            if held.start >= part.end:
                break
            if start < held.start:
                new.append(part.between(start, held.start))
            start = held.end
        if start < part.end:
            new.append(part.between(start, part.end))
        return new

    def _drain(self, nanoseconds: int) -> Iterator[Piece]:
        """Yield the buffered segments that are no longer preceded by missing bytes."""
        ready = 0
        for part in self._waiting:
            if part.start > self.next:
                break
            ready += 1
            self._waiting_bytes -= len(part.data)
            yield from self._pieces(part)
        if ready:
            del self._waiting[:ready]
            self._waiting_since = nanoseconds

    def _pieces(self, part: _Waiting) -> Iterator[Piece]:
        """Yield the data of the next segment in the stream, and a gap if the capture truncated it."""
        self.captured = part.nanoseconds
        if part.data:
            self.next += len(part.data)
            yield part.data
        if part.missing:
            yield self._gap(part.missing)

    def _skip_gap(self) -> Iterator[Piece]:
        """Stop waiting for the first run of missing bytes: yield a gap, then the buffered data that
        follows it.
        """
        self.captured = self._waiting[0].nanoseconds
        yield self._gap(self._waiting[0].start - self.next)
        yield from self._drain(self._waiting_since)

    def _gap(self, size: int) -> Gap:
        self._gaps.append((self.next, self.next + size))
        self.next += size
        return Gap(size)
