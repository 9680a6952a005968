"""A reader for pcap files, and the types that it shares with the pcapng reader.

No library is used because scapy is licensed under the GPL, both formats are simple, and most of the work is
reassembling TCP streams. The tests compare the results with tshark's.
"""

import struct
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from wire_dump.read.input import Input
from wire_dump.read.pipe import Tick

PACKET_BYTES_MAX: Final = 1 << 24
"""The largest plausible packet. A greater length means that the file is corrupt."""
REASONS_MAX: Final = 64
"""The maximum number of distinct reasons for skipping input. Further reasons share a single counter."""
SHOWN_MAX: Final = 12
OTHERS: Final = "packets or blocks for other reasons"


class Packet(NamedTuple):
    """A captured packet with its timestamp."""

    nanoseconds: int
    """The capture time, in nanoseconds since the Unix epoch."""
    link: int
    """The pcap LINKTYPE number, which identifies the packet's first header."""
    data: bytes
    size: int
    """The packet's original length in bytes. `data` is shorter if the capture truncated it."""
    exceeds_snap_length: bool = False
    """Whether the file says that only part of the packet was captured, as opposed to ending within it."""


class Corruption(NamedTuple):
    """The point at which a capture file becomes unreadable. The fields match those of `events.BadBytes`."""

    offset: int
    expected: str
    got: str
    data: bytes
    start: int
    end: int


class SkipCounter:
    """Counts of the packets, segments and blocks that were skipped, by reason."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.packets: int | None = None
        """The total number of packets in the input, or None if it is not a packet capture."""
        self.truncated_packets = 0
        """The number of packets that exceeded the capture's snap length."""
        self.snap_length = 0
        """The number of bytes that were captured of the last such packet."""

    def add(self, reason: str, count: int = 1) -> None:
        """Count skipped items. `reason` starts with a plural noun, as in "packets of UDP"."""
        if reason not in self.counts and len(self.counts) >= REASONS_MAX:
            reason = OTHERS
        self.counts[reason] += count

    def text(self) -> str:
        """Summarize the counts in one line, most frequent first. The line is empty if nothing was skipped."""
        ranked = self.counts.most_common()
        parts = [
            f"{count:,} {reason if count != 1 else reason.replace('s ', ' ', 1)}"
            for reason, count in ranked[:SHOWN_MAX]
        ]
        if more := sum(count for _, count in ranked[SHOWN_MAX:]):
            parts.append(f"{more:,} more for {len(ranked) - SHOWN_MAX} other reasons")
        return ", ".join(parts)


_ORDERS: Final = {
    b"\xa1\xb2\xc3\xd4": (">", 1000, 16),
    b"\xd4\xc3\xb2\xa1": ("<", 1000, 16),
    b"\xa1\xb2\x3c\x4d": (">", 1, 16),
    b"\x4d\x3c\xb2\xa1": ("<", 1, 16),
    b"\xa1\xb2\xcd\x34": (">", 1000, 24),
    b"\x34\xcd\xb2\xa1": ("<", 1000, 24),
}
"""The byte order, nanoseconds per timestamp tick and packet header size for each pcap magic number.

The last two entries are for Alexey Kuznetsov's modified libpcap.
"""
MAGICS: Final = tuple(_ORDERS)

_LINK_BITS: Final = 0x03FFFFFF
"""The mask for the link type in a pcap header. The remaining bits describe each packet's checksum."""


def read_pcap(file: Input) -> Iterator[Packet | Corruption | Tick]:
    """Yield the packets of a pcap file in order. If the file is corrupt, yield a `Corruption` and stop."""
    head = file.read(24)
    if len(head) >= 4 and head[:4] not in _ORDERS:
        yield Corruption(0, "a pcap file, which begins with a1b2c3d4 or a1b23c4d", head[:4].hex(), head, 0, 4)
        return
    if len(head) < 24:
        yield truncation(0, head, 24, "the header of a pcap file")
        return
    order, tick, head_size = _ORDERS[head[:4]]
    link = struct.unpack(order + "I", head[20:24])[0] & _LINK_BITS
    unpack = struct.Struct(order + "IIII").unpack_from
    while True:
        yield from file.wait_for(head_size)
        header = file.read(head_size)
        if not header:
            return
        at = file.offset - len(header)
        if len(header) < head_size:
            yield truncation(at, header, head_size, "the header of a packet")
            return
        seconds, ticks, captured, original = unpack(header)
        if captured > PACKET_BYTES_MAX:
            expected = f"a packet of at most {PACKET_BYTES_MAX:,} bytes"
            yield Corruption(at, expected, f"a length of {captured:,}", header, 8, 12)
            return
        yield from file.wait_for(captured)
        data = file.read(captured)
        size = original if original > captured else captured
        yield Packet(seconds * 1_000_000_000 + ticks * tick, link, data, size, original > captured)
        if len(data) < captured:
            yield truncation(file.offset - len(data), data, captured, "a packet")
            return


def truncation(offset: int, data: bytes, size: int, what: str) -> Corruption:
    """Describe a file that ends after `data`, where `size` bytes of `what` were expected."""
    return Corruption(
        offset,
        f"{size:,} bytes of {what}",
        f"{len(data):,}, then the end of the file",
        data,
        len(data),
        len(data),
    )
