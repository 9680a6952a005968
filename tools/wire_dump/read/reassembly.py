"""Reassembles the stream of one direction of a TCP connection from its segments.

Offsets count from the first byte of the stream, so only one function deals with sequence numbers that wrap
after 4 GiB. Repeated bytes are delivered once, from the first copy. Segments that arrive early wait, within
limits. Missing bytes become a `Gap` when they cannot arrive any more, or when too much is waiting.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from wire_dump.read.packet import FIN, RST, SYN, Segment

WAITING_BYTES_MAX: Final = 1 << 20
WAITING_SEGMENTS_MAX: Final = 1024
"""More than fits a useful receive window. An older hole is a segment that the capture lacks."""
WAITING_NANOSECONDS_MAX: Final = 1_000_000_000
"""If the receiver acknowledged the missing bytes this long ago, the capture lacks them."""
WINDOW_BYTES_MAX: Final = 1 << 26
"""More than any receive window. A segment further back belongs to another connection."""

_WRAP: Final = 1 << 32


class Gap(NamedTuple):
    """Bytes of the stream that the capture does not have."""

    size: int


type Piece = bytes | Gap


class _Waiting(NamedTuple):
    start: int
    data: bytes
    missing: int


class Stream:
    """One direction. `next` is the offset of the next byte to deliver."""

    def __init__(self) -> None:
        self.next = 0
        self.retransmitted = 0
        self.before = 0
        """Segments from before the first delivered byte, because the capture began later."""
        self.is_astray = False
        """Whether the last segment belongs to another connection, whose SYN the capture lacks. Its sequence
        number is too far back.
        """
        self.late = 0
        """Segments that arrived after their bytes had been reported as a gap."""
        self.whole = False
        """Whether the stream begins with its SYN in the capture."""
        self._base: int | None = None
        self._waiting: list[_Waiting] = []
        self._waiting_bytes = 0
        self._waiting_since = 0
        self._end: int | None = None
        self._gaps: deque[tuple[int, int]] = deque(maxlen=16)

    @property
    def begun(self) -> bool:
        """Whether it has got a segment."""
        return self._base is not None

    @property
    def ended(self) -> bool:
        """Whether all bytes up to the FIN have been delivered."""
        return self._end is not None and self.next >= self._end

    @property
    def held(self) -> int:
        """The number of bytes that wait for earlier ones."""
        return self._waiting_bytes

    def begins_anew(self, segment: Segment) -> bool:
        """Whether the segment begins another connection between the same ports."""
        if not segment.flags & SYN or self._base is None:
            return False
        ahead = (self._base - segment.sequence - 1) % _WRAP
        # A SYN may be captured after the first data of its own connection.
        return ahead > (0 if self.whole else WAITING_BYTES_MAX)

    def goes_on(self, segment: Segment) -> bool:
        """Whether the segment has bytes that were not delivered."""
        if self._base is None:
            return True
        behind = self.next - self._offset(segment.sequence) - len(segment.data)
        return behind < 0 or behind > WINDOW_BYTES_MAX

    def is_reset_by(self, segment: Segment) -> bool:
        """Whether its RST is for this connection. A distant sequence number is old or forged."""
        if self._base is None:
            return True
        return -WAITING_BYTES_MAX <= self._offset(segment.sequence) - self.next <= WINDOW_BYTES_MAX

    def accept(self, segment: Segment, nanoseconds: int) -> Iterator[Piece]:
        """Takes a segment, and yields what can now be delivered."""
        sequence = segment.sequence
        if segment.flags & SYN:
            sequence += 1
            if self._base is None:
                self.whole = True
        if self._base is None:
            if not segment.data and not segment.missing and not segment.flags & (SYN | FIN | RST):
                return  # an acknowledgement; a keep-alive has a sequence number one too low
            self._base = sequence & 0xFFFFFFFF
        start = self._offset(sequence)
        end = start + len(segment.data) + segment.missing
        if segment.flags & FIN and self._end is None and end >= self.next:
            self._end = end
        if end == start:
            return  # no bytes of the stream
        if end > self.next:
            yield from self._deliver(_Waiting(start, segment.data, segment.missing), nanoseconds)
        elif segment.data:
            if self.next - end > WINDOW_BYTES_MAX:
                self.is_astray = True
            self._repeated(start, end)

    def _repeated(self, start: int, end: int) -> None:
        """Counts a segment without new bytes. One byte alone is a keep-alive."""
        self.retransmitted += 1
        if end <= 0 and end - start > 1:
            self.before += 1
        elif any(start < gap_end and gap_start < end for gap_start, gap_end in self._gaps):
            self.late += 1

    def acknowledged(self, segment: Segment, nanoseconds: int) -> Iterator[Piece]:
        """Yields what can be delivered because the other side acknowledged the missing bytes."""
        if not self._waiting or nanoseconds - self._waiting_since < WAITING_NANOSECONDS_MAX:
            return
        if self._offset(segment.acknowledged) >= self._waiting[0].start:
            yield from self._give_up()

    def finish(self) -> Iterator[Piece]:
        """Yields the rest of the stream at its end, with gaps."""
        while self._waiting:
            yield from self._give_up()
        if self._end is not None and self.next < self._end:
            yield self._gap(self._end - self.next)

    def _offset(self, sequence: int) -> int:
        """The offset for a sequence number. Of all candidates it is the one nearest to `next`."""
        ahead = (sequence - (self._base or 0) - self.next) % _WRAP
        return self.next + (ahead if ahead < _WRAP // 2 else ahead - _WRAP)

    def _deliver(self, part: _Waiting, nanoseconds: int) -> Iterator[Piece]:
        if part.start > self.next:
            if not self._waiting:
                self._waiting_since = nanoseconds
            insort(self._waiting, part)
            self._waiting_bytes += len(part.data)
            if self._waiting_bytes > WAITING_BYTES_MAX or len(self._waiting) > WAITING_SEGMENTS_MAX:
                yield from self._give_up()
            return
        if part.start < self.next:
            self.retransmitted += 1
        yield from self._pieces(part)
        yield from self._drain(nanoseconds)

    def _drain(self, nanoseconds: int) -> Iterator[Piece]:
        """Delivers waiting segments that `next` has reached."""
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
        """The bytes of the segment that have not been delivered."""
        data = part.data[self.next - part.start :]
        missing = part.start + len(part.data) + part.missing - self.next - len(data)
        if data:
            self.next += len(data)
            yield data
        if missing > 0:
            yield self._gap(missing)

    def _give_up(self) -> Iterator[Piece]:
        """Reports the missing bytes as a gap, and delivers what waits after them."""
        yield self._gap(self._waiting[0].start - self.next)
        yield from self._drain(self._waiting_since)

    def _gap(self, size: int) -> Gap:
        self._gaps.append((self.next, self.next + size))
        self.next += size
        return Gap(size)
