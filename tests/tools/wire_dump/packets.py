"""Builders for synthetic packets and capture files, and helpers that read them with wire-dump."""

import io
import struct
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from tests.tools.wire_dump.samples import hello
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.input import Input
from wire_dump.read.sources import source_of

FIN = 1
SYN = 2
RST = 4
ACK = 16
CLIENT_IP = b"\x0a\0\0\1"
SERVER_IP = b"\x0a\0\0\2"
CLIENT_IP6 = bytes(15) + b"\1"
SERVER_IP6 = bytes(15) + b"\2"


class Packet(NamedTuple):
    """A packet to write to a capture. If `captured` is set, only that many of its bytes are stored."""

    data: bytes
    nanoseconds: int = 0
    captured: int | None = None


def segment(
    data: bytes = b"",
    sequence: int = 0,
    flags: int = ACK,
    *,
    ports: tuple[int, int] = (50000, 8001),
    acknowledged: int = 0,
    options: bytes = b"",
) -> bytes:
    """Build a TCP segment with a zero checksum."""
    offset = (5 + len(options) // 4) << 4
    numbers = (sequence & 0xFFFFFFFF, acknowledged & 0xFFFFFFFF)
    return struct.pack(">HHIIBBHHH", *ports, *numbers, offset, flags, 65535, 0, 0) + options + data


def ipv4(
    content: bytes,
    *,
    back: bool = False,
    identity: int = 1,
    fragment: int = 0,
    protocol: int = 6,
    total: int | None = None,
) -> bytes:
    """Build an IPv4 packet from the client to the server, or in the opposite direction if `back` is true."""
    size = 20 + len(content) if total is None else total
    ends = (SERVER_IP, CLIENT_IP) if back else (CLIENT_IP, SERVER_IP)
    return struct.pack(">BBHHHBBH4s4s", 0x45, 0, size, identity, fragment, 64, protocol, 0, *ends) + content


def ipv6(content: bytes, *, back: bool = False, following: int = 6) -> bytes:
    """Build an IPv6 packet from the client to the server, or in the opposite direction if `back` is true."""
    ends = (SERVER_IP6, CLIENT_IP6) if back else (CLIENT_IP6, SERVER_IP6)
    return struct.pack(">IHBB16s16s", 6 << 28, len(content), following, 64, *ends) + content


def ethernet(packet: bytes, kind: int = 0x0800, vlans: Sequence[int] = ()) -> bytes:
    """Wrap a packet in an Ethernet frame with optional VLAN tags, padded to the 60-byte minimum."""
    tags = b"".join(struct.pack(">HH", tag, 7) for tag in vlans)
    return (bytes(12) + tags + struct.pack(">H", kind) + packet).ljust(60, b"\xee")


def pcap(packets: Iterable[Packet], link: int = 101, *, order: str = "<", nano: bool = False) -> bytes:
    """Build a pcap file. The default link type is raw IP."""
    magic, tick = (0xA1B23C4D, 1) if nano else (0xA1B2C3D4, 1000)
    out = [struct.pack(order + "IHHiIII", magic, 2, 4, 0, 0, 65535, link)]
    for data, nanoseconds, captured in packets:
        stored = data if captured is None else data[:captured]
        seconds, rest = divmod(nanoseconds, 1_000_000_000)
        out.append(struct.pack(order + "IIII", seconds, rest // tick, len(stored), len(data)) + stored)
    return b"".join(out)


def block(kind: int, body: bytes, order: str = "<") -> bytes:
    """Build a pcapng block of type `kind`, adding its padding and both length fields."""
    body += bytes(-len(body) % 4)
    size = struct.pack(order + "I", len(body) + 12)
    return struct.pack(order + "I", kind) + size + body + size


def section(order: str = "<") -> bytes:
    """Build a pcapng Section Header Block."""
    return block(0x0A0D0D0A, struct.pack(order + "IHHq", 0x1A2B3C4D, 1, 0, -1), order)


def interface(link: int = 101, order: str = "<", snap: int = 0, options: bytes = b"") -> bytes:
    """Build a pcapng Interface Description Block."""
    return block(1, struct.pack(order + "HHI", link, 0, snap) + options, order)


def enhanced(packet: Packet, order: str = "<", number: int = 0, ticks_a_second: int = 1_000_000) -> bytes:
    """Build a pcapng Enhanced Packet Block for the interface with the given number."""
    data, nanoseconds, captured = packet
    stored = data if captured is None else data[:captured]
    ticks = nanoseconds * ticks_a_second // 1_000_000_000
    head = struct.pack(order + "IIIII", number, ticks >> 32, ticks & 0xFFFFFFFF, len(stored), len(data))
    return block(6, head + stored, order)


def simple_packet(data: bytes, order: str) -> bytes:
    """Build a pcapng Simple Packet Block, which has no timestamp."""
    return block(3, struct.pack(order + "I", len(data)) + data, order)


def old_packet(data: bytes, order: str) -> bytes:
    """Build an obsolete pcapng Packet Block, the predecessor of the Enhanced Packet Block."""
    return block(2, struct.pack(order + "HHIIII", 0, 7, 0, 0, len(data), len(data)) + data, order)


def events(data: bytes, **options: Any) -> list[Event]:
    """Read all events of an input, passing `options` to `source_of`."""
    return list(source_of(Input(io.BytesIO(data)), **options).events)


def read_with_skips(data: bytes) -> tuple[list[Event], str]:
    """Read an input, and return its events and wire-dump's summary of what it skipped."""
    source = source_of(Input(io.BytesIO(data)))
    return list(source.events), source.unread.text()


def frame_events(data: bytes, **options: Any) -> list[FrameEvent]:
    """Read an input, and return only its frame events."""
    return [event for event in events(data, **options) if isinstance(event, FrameEvent)]


def all_frames(data: bytes) -> list[bytes]:
    """Return the encoded frames of an input, asserting that nothing in it was unreadable or skipped."""
    found, unread = read_with_skips(data)
    assert (bad_regions(found), unread) == ([], "")
    return frames(found)


def frames(found: Iterable[Event]) -> list[bytes]:
    """Return the encoded bytes of each frame among the events."""
    return [event.frame.encode() for event in found if isinstance(event, FrameEvent)]


def bad_regions(found: Iterable[Event]) -> list[BadBytes]:
    """Return the events that report unreadable bytes."""
    return [event for event in found if isinstance(event, BadBytes)]


class TcpBuilder:
    """A chainable builder for the packets of one TCP connection. `back=True` selects the server's direction."""

    def __init__(self, start: int = 1000) -> None:
        self.next = {False: start, True: start + 77}
        self.packets: list[Packet] = []
        self._time = 0

    def open(self) -> TcpBuilder:
        """Add the SYN and SYN-ACK of the TCP handshake."""
        self._add(segment(sequence=self.next[False], flags=SYN), back=False)
        self._add(segment(sequence=self.next[True], flags=SYN | ACK, ports=(8001, 50000)), back=True)
        self.next = {back: number + 1 for back, number in self.next.items()}
        return self

    def greet(self) -> TcpBuilder:
        """Add the TCP handshake, followed by hello frames from the client n1 and the server n2."""
        return self.open().send(hello("n1")).send(hello("n2"), back=True)

    def send(self, data: bytes, *, back: bool = False, captured: int | None = None) -> TcpBuilder:
        """Add a segment with the next bytes of one direction. `captured` truncates its payload in
        the capture.
        """
        self.send_at(data, self.next[back], back=back, captured=captured)
        self.next[back] += len(data)
        return self

    def skip(self, size: int, *, back: bool = False) -> TcpBuilder:
        """Advance the sequence number by `size` bytes without adding a packet, as if the capture
        had missed it.
        """
        self.next[back] += size
        return self

    def send_at(
        self, data: bytes, sequence: int, *, back: bool = False, captured: int | None = None
    ) -> TcpBuilder:
        """Add a segment at an arbitrary sequence number, without advancing the stream."""
        ports = (8001, 50000) if back else (50000, 8001)
        size = None if captured is None else 40 + captured
        self._add(
            segment(data, sequence, ports=ports, acknowledged=self.next[not back]), back=back, captured=size
        )
        return self

    def end(self, *, back: bool = False, flags: int = FIN | ACK) -> TcpBuilder:
        """Add an empty segment that closes one direction, with a FIN unless `flags` says otherwise."""
        ports = (8001, 50000) if back else (50000, 8001)
        self._add(segment(sequence=self.next[back], flags=flags, ports=ports), back=back)
        return self

    def later(self, seconds: float) -> TcpBuilder:
        """Advance the clock that timestamps the following packets."""
        self._time += round(seconds * 1_000_000_000)
        return self

    def file(self) -> bytes:
        """Return the packets so far as a pcap file."""
        return pcap(self.packets)

    def _add(self, content: bytes, *, back: bool, captured: int | None = None) -> None:
        self._time += 1_000_000
        self.packets.append(Packet(ipv4(content, back=back), self._time, captured))
