"""Reads the packets of a pcap file. `pcapng` reads the newer format into the same types.

We do not use a library for this: msgpack is the only dependency at runtime, both formats are short, and no
library in pure Python reassembles TCP streams, which is most of the work. The tests compare our results with
tshark's.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from wire_dump.read.input import Input

PACKET_BYTES_MAX: Final = 1 << 24
"""No link has larger packets. A larger length is damage, and the packet is not read."""
REASONS_MAX: Final = 64
"""A damaged input may have any number of reasons. Those above this number are counted together."""
SHOWN_MAX: Final = 12
OTHERS: Final = "packets or blocks for other reasons"


class Packet(NamedTuple):
    """The captured bytes of one packet, and the time."""

    nanoseconds: int
    """Since 1970."""
    link: int
    """The LINKTYPE, which says with which header the packet begins."""
    data: bytes
    size: int
    """The bytes that the packet had. `data` is shorter if the capture truncated it."""


class Damage(NamedTuple):
    """The place from which on the file cannot be read."""

    offset: int
    expected: str
    got: str
    data: bytes
    start: int
    end: int


class Unread:
    """Counts by reason what was not read, so that the tool can report it."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.packets: int | None = None
        """Packets in the input, read or not; None if the input does not consist of packets."""

    def add(self, reason: str, count: int = 1) -> None:
        """Adds to a reason. Its text begins with a plural, such as `packets of …`."""
        if reason not in self.counts and len(self.counts) >= REASONS_MAX:
            reason = OTHERS
        self.counts[reason] += count

    def text(self) -> str:
        """All reasons in one line, the most frequent first; empty if everything was read."""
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
"""By magic number: the byte order, the nanoseconds of a tick and the size of a packet's header. The last two
belong to Alexey Kuznetsov's version of libpcap.
"""
MAGICS: Final = tuple(_ORDERS)

_LINK_BITS: Final = 0x03FFFFFF
"""The other bits give the length of the checksum after each packet."""


def read_pcap(file: Input) -> Iterator[Packet | Damage]:
    """Yields the packets in the order of the file. At a damaged place, yields a `Damage` and stops."""
    head = file.read(24)
    if len(head) >= 4 and head[:4] not in _ORDERS:
        yield Damage(0, "a pcap file, which begins with a1b2c3d4 or a1b23c4d", head[:4].hex(), head, 0, 4)
        return
    if len(head) < 24:
        yield cut_off(0, head, 24, "the header of a pcap file")
        return
    order, tick, head_size = _ORDERS[head[:4]]
    link = struct.unpack(order + "I", head[20:24])[0] & _LINK_BITS
    unpack = struct.Struct(order + "IIII").unpack_from
    while header := file.read(head_size):
        at = file.offset - len(header)
        if len(header) < head_size:
            yield cut_off(at, header, head_size, "the header of a packet")
            return
        seconds, ticks, captured, original = unpack(header)
        if captured > PACKET_BYTES_MAX:
            expected = f"a packet of at most {PACKET_BYTES_MAX:,} bytes"
            yield Damage(at, expected, f"a length of {captured:,}", header, 8, 12)
            return
        data = file.read(captured)
        size = original if original > captured else captured
        yield Packet(seconds * 1_000_000_000 + ticks * tick, link, data, size)
        if len(data) < captured:
            yield cut_off(file.offset - len(data), data, captured, "a packet")
            return


def cut_off(offset: int, data: bytes, size: int, what: str) -> Damage:
    """The damage of a file that ends too early."""
    return Damage(
        offset,
        f"{size:,} bytes of {what}",
        f"{len(data):,}, then the end of the file",
        data,
        len(data),
        len(data),
    )
