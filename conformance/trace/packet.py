"""Synthesizes IPv4 packets from a recorded byte stream.

The suite records TCP streams, but capture tools read packets. This module produces the packets that a network
without loss or reordering would carry: a handshake, segments with one acknowledgment each, and a FIN or RST.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

SEGMENT_BYTES_MAX: Final = 65495
"""The largest TCP payload in bytes that fits into an IPv4 packet."""

FIN: Final = 1
SYN: Final = 2
RST: Final = 4
PSH: Final = 8
ACK: Final = 16

_IP = struct.Struct(">BBHHHBBH4s4s")
_TCP = struct.Struct(">HHIIBBHHH")
_UDP = struct.Struct(">HHHH")
_PROTOCOL_UDP: Final = 17
_PSEUDO = struct.Struct(">4s4sBBH")
_WINDOW: Final = 65535
_WINDOW_SCALE_OPTION: Final = bytes([3, 3, 14, 1])
"""The TCP option that scales windows by 2^14, so that Wireshark never reports a full window."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A 4-byte IPv4 address and a port."""

    address: bytes
    port: int


class Side:
    """The state of one direction of a TCP connection: its next sequence number and whether it is closed."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.next = 0
        self.ended = False


class Conversation:
    """A generator of the packets of one TCP connection. Data sent after a side has closed is discarded."""

    def __init__(self, dialler: Endpoint, listener: Endpoint) -> None:
        self._dialler = Side(dialler)
        self._listener = Side(listener)
        self._packets = 0

    def handshake(self) -> Iterator[bytes]:
        """Yield the three packets of the TCP handshake."""
        yield self._packet(self._dialler, SYN, options=_WINDOW_SCALE_OPTION)
        yield self._packet(self._listener, SYN | ACK, options=_WINDOW_SCALE_OPTION)
        yield self._packet(self._dialler, ACK)

    def data(self, data: bytes, *, from_listener: bool) -> Iterator[bytes]:
        """Yield `data` as TCP segments of at most `SEGMENT_BYTES_MAX` bytes, each followed by its ACK."""
        side, other = self._sides(from_listener)
        if side.ended:
            return
        for start in range(0, len(data), SEGMENT_BYTES_MAX):
            yield self._packet(side, PSH | ACK, data[start : start + SEGMENT_BYTES_MAX])
            yield self._packet(other, ACK)

    def fin(self, *, from_listener: bool) -> Iterator[bytes]:
        """Close one direction of the connection, and yield the FIN and its ACK."""
        side, other = self._sides(from_listener)
        if not side.ended:
            yield self._packet(side, FIN | ACK)
            yield self._packet(other, ACK)
            side.ended = True

    def reset(self, *, from_listener: bool) -> Iterator[bytes]:
        """Abort both directions of the connection, and yield the RST packet."""
        side, other = self._sides(from_listener)
        if not (side.ended and other.ended):
            yield self._packet(side, RST | ACK)
            side.ended = other.ended = True

    def datagram(self, data: bytes, *, from_listener: bool) -> bytes:
        """Return a UDP packet with the addresses and ports of one direction of this connection."""
        side, other = self._sides(from_listener)
        return udp_packet(side.endpoint, other.endpoint, data)

    def _sides(self, from_listener: bool) -> tuple[Side, Side]:
        return (self._listener, self._dialler) if from_listener else (self._dialler, self._listener)

    def _packet(self, side: Side, flags: int, data: bytes = b"", options: bytes = b"") -> bytes:
        other = self._listener if side is self._dialler else self._dialler
        acknowledged = other.next if flags & ACK else 0
        packet = self._ip(side, other, self._tcp(side, other, flags, acknowledged, data, options))
        side.next = (side.next + len(data) + bool(flags & (SYN | FIN))) % (1 << 32)
        return packet

    def _tcp(
        self, side: Side, other: Side, flags: int, acknowledged: int, data: bytes, options: bytes
    ) -> bytes:
        words = (_TCP.size + len(options)) // 4
        ports = side.endpoint.port, other.endpoint.port
        head = _TCP.pack(*ports, side.next, acknowledged, words << 4, flags, _WINDOW, 0, 0) + options
        size = len(head) + len(data)
        pseudo = _PSEUDO.pack(side.endpoint.address, other.endpoint.address, 0, 6, size)
        # An odd last byte counts as the upper half of a word.
        check = checksum(pseudo + head + data + bytes(size % 2))
        return head[:16] + check.to_bytes(2) + head[18:] + data

    def _ip(self, side: Side, other: Side, segment: bytes) -> bytes:
        self._packets += 1
        size = _IP.size + len(segment)
        number = self._packets % (1 << 16)
        ends = side.endpoint.address, other.endpoint.address
        check = checksum(_IP.pack(0x45, 0, size, number, 0x4000, 64, 6, 0, *ends))
        return _IP.pack(0x45, 0, size, number, 0x4000, 64, 6, check, *ends) + segment


def udp_packet(source: Endpoint, target: Endpoint, data: bytes) -> bytes:
    """Return an IPv4 packet that carries `data` in a UDP datagram without a checksum."""
    datagram = _UDP.pack(source.port, target.port, _UDP.size + len(data), 0) + data
    size = _IP.size + len(datagram)
    addresses = source.address, target.address
    check = checksum(_IP.pack(0x45, 0, size, 0, 0x4000, 64, _PROTOCOL_UDP, 0, *addresses))
    return _IP.pack(0x45, 0, size, 0, 0x4000, 64, _PROTOCOL_UDP, check, *addresses) + datagram


def parse_udp_packet(packet: bytes) -> tuple[Endpoint, Endpoint, bytes] | None:
    """Return the source, target and data of a packet made by `udp_packet`, or None for any other packet."""
    if len(packet) < _IP.size + _UDP.size or packet[0] != 0x45 or packet[9] != _PROTOCOL_UDP:
        return None
    *_, source, target = _IP.unpack_from(packet)
    source_port, target_port, _, _ = _UDP.unpack_from(packet, _IP.size)
    return Endpoint(source, source_port), Endpoint(target, target_port), packet[_IP.size + _UDP.size :]


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071) of an even number of bytes.

    The one's complement sum of the 16-bit words equals the data, read as one integer, modulo 2^16 - 1.
    """
    return -int.from_bytes(data) % 0xFFFF
