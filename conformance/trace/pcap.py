"""Writes a trace as a capture for tcpdump, tshark and Wireshark: pcap, or pcapng with names and comments.

Both hold raw IPv4 packets (LINKTYPE_RAW). The k-th node that appears has the address 10.0.0.k.
A node without a name has 10.0.255.254. Connection c is dialled from port
49152 + c. The capture holds each frame as its sender wrote it, even if it was lost later. pcapng says so in a
comment; pcap has no comments.

The capture of a case also holds *annotations*, which tell `wire-dump check` what the suite did on purpose. An
annotation is a UDP packet with one of these texts:

- `casty-trace scripted NODE`: the suite plays this node.
- `casty-trace tampered NODE`: the suite changed this node's data directory.
- `casty-trace suite-sends`: from now on, the suite sends the TCP stream with the same addresses and ports.
"""

import struct
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, Protocol, assert_never

from conformance.trace.packet import Conversation, Endpoint, parse_udp_packet, udp_packet
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.store import Header

LINKTYPE_RAW: Final = 101
PACKET_BYTES_MAX: Final = 65535
LISTENER_PORT: Final = 47000
DIALLER_PORTS: Final = range(49152, 65536)
"""The source ports of connections. After 16,384 connections, a port is reused with a new handshake."""

UNKNOWN: Final = bytes([10, 0, 255, 254])
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

SUITE_SENDS: Final = "suite-sends"
"""The event of an annotation which says that the suite sends one direction of a connection."""
_NODE_EVENTS: Final = ("scripted", "tampered")
_ANNOTATION_PREFIX: Final = b"casty-trace "


class Annotation(NamedTuple):
    """A packet in a case's capture that tells wire-dump which nodes or streams the suite controls."""

    event: str
    node: str
    """The node that the event concerns. It is empty for `SUITE_SENDS`."""
    source: Endpoint
    target: Endpoint


def read_annotation(packet: bytes) -> Annotation | None:
    """Return the annotation in a raw IPv4 packet, or None if the packet is not an annotation."""
    datagram = parse_udp_packet(packet)
    if datagram is None:
        return None
    source, target, data = datagram
    if not data.startswith(_ANNOTATION_PREFIX):
        return None
    event, _, node = data.removeprefix(_ANNOTATION_PREFIX).decode(errors="replace").partition(" ")
    return Annotation(event, node, source, target) if event in (*_NODE_EVENTS, SUITE_SENDS) else None


class Capture(Protocol):
    """A writer for a packet capture format."""

    def packet(self, micros: int, data: bytes, comment: str) -> None:
        """Write an IPv4 packet, captured `micros` microseconds after the Unix epoch, with a comment."""

    def name(self, address: bytes, name: str) -> None:
        """Record that a 4-byte IPv4 address belongs to the node called `name`."""


class Pcap:
    """A writer for the pcap format, version 2.4, with microsecond timestamps."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        file.write(struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, PACKET_BYTES_MAX, LINKTYPE_RAW))

    def packet(self, micros: int, data: bytes, comment: str) -> None:
        """Write an IPv4 packet. The comment is dropped, because pcap cannot store it."""
        self._file.write(struct.pack("<IIII", *divmod(micros, 1_000_000), len(data), len(data)) + data)

    def name(self, address: bytes, name: str) -> None:
        """Do nothing, because pcap cannot store host names."""


class Pcapng:
    """A writer for the pcapng format, version 1.0, with one interface and microsecond timestamps."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._block(0x0A0D0D0A, struct.pack("<IHHq", 0x1A2B3C4D, 1, 0, -1))
        self._block(1, struct.pack("<HHI", LINKTYPE_RAW, 0, PACKET_BYTES_MAX))

    def packet(self, micros: int, data: bytes, comment: str) -> None:
        """Write an IPv4 packet and its comment as an Enhanced Packet Block."""
        head = struct.pack("<IIIII", 0, micros >> 32, micros & 0xFFFFFFFF, len(data), len(data))
        self._block(6, head + _padded(data) + (_comment(comment) if comment else b""))

    def name(self, address: bytes, name: str) -> None:
        """Write a Name Resolution Block that maps an IPv4 address to a node id."""
        self._block(
            4, _option(1, address + name.encode(errors="backslashreplace")[:4096] + b"\0") + _option(0, b"")
        )

    def _block(self, type: int, body: bytes) -> None:
        size = struct.pack("<I", len(body) + 12)
        self._file.write(struct.pack("<I", type) + size + body + size)


class PcapWriter:
    """A converter from trace records to the packets of a capture file.

    Args:
        capture: The file format to write.
        header: The trace's header, which gives the wall-clock time of its start.
        annotate: Whether to add packets that say which nodes and streams the suite controls.
    """

    def __init__(self, capture: Capture, header: Header, *, annotate: bool = False) -> None:
        self._capture = capture
        self._annotate = annotate
        self._under_test: set[str] = set()
        self._annotated_streams: set[tuple[int, bool]] = set()
        self._began = header.began
        self._addresses: dict[str, bytes] = {}
        self._open: dict[int, tuple[str, Conversation]] = {}
        self._remarks: list[str] = []

    def write(self, record: Record) -> None:
        """Write the packets for one record. A `Marked` record becomes a comment on the next packet.

        The records of each connection must be written in order.
        """
        match record:
            case Opened(time, connection, dialler, listener):
                self._add(time, self._begin(connection, dialler, listener), "")
            case Sent(time, connection, source, target, frame, fate, detail):
                is_forged = not {"malformed", "scripted"}.isdisjoint(detail.split())
                remark = _remark(fate, detail)
                self._bytes(time, connection, source, target, frame.encode(), remark, is_forged=is_forged)
            case Raw(time, connection, source, target, data, problem):
                self._bytes(time, connection, source, target, data, problem)
            case Closed(time, connection, source, how):
                self._end(time, connection, source, how)
            case Marked(time, node, event, text):
                if self._annotate and node is not None:
                    self._annotate_node(time, node, event)
                self._remarks.append(" ".join(filter(None, (node, event, text))))
            case _:
                assert_never(record)

    def _annotate_node(self, time: float, node: str, event: str) -> None:
        if event == "start":
            self._under_test.add(node)
        elif event == "scripted":
            self._under_test.discard(node)
        if event in _NODE_EVENTS:
            nowhere = Endpoint(UNKNOWN, LISTENER_PORT)
            data = _ANNOTATION_PREFIX + f"{event} {node}".encode(errors="backslashreplace")[:4096]
            self._add(time, [udp_packet(nowhere, nowhere, data)], "")

    def _begin(self, connection: int, dialler: str | None, listener: str) -> Iterator[bytes]:
        port = DIALLER_PORTS[connection % len(DIALLER_PORTS)]
        ends = Endpoint(self._address(dialler), port), Endpoint(self._address(listener), LISTENER_PORT)
        conversation = Conversation(*ends)
        self._open[connection] = listener, conversation
        return conversation.handshake()

    def _bytes(
        self,
        time: float,
        connection: int,
        source: str | None,
        target: str | None,
        data: bytes,
        remark: str,
        *,
        is_forged: bool = False,
    ) -> None:
        if connection not in self._open:
            # The trace begins in the middle of this connection.
            self._add(time, self._begin(connection, source, target or ""), "")
        listener, conversation = self._open[connection]
        from_listener = source == listener
        is_from_suite = is_forged or (source is not None and source not in self._under_test)
        if self._annotate and is_from_suite and (connection, from_listener) not in self._annotated_streams:
            self._annotated_streams.add((connection, from_listener))
            annotation = _ANNOTATION_PREFIX + SUITE_SENDS.encode()
            self._add(time, [conversation.datagram(annotation, from_listener=from_listener)], "")
        self._add(time, conversation.data(data, from_listener=from_listener), remark)

    def _end(self, time: float, connection: int, source: str | None, how: str) -> None:
        if connection in self._open:
            listener, conversation = self._open[connection]
            from_listener = source == listener
            end = conversation.fin if how == "fin" else conversation.reset
            self._add(time, end(from_listener=from_listener), "" if how in ("fin", "reset") else how)

    def _add(self, time: float, packets: Iterable[bytes], remark: str) -> None:
        micros = (self._began - _EPOCH) // timedelta(microseconds=1) + round(time * 1_000_000)
        for packet in packets:
            comment = "; ".join(filter(None, (*self._remarks, remark)))
            self._capture.packet(micros, packet, comment)
            self._remarks.clear()
            remark = ""

    def _address(self, node: str | None) -> bytes:
        if not node:
            return UNKNOWN
        if node not in self._addresses:
            number = len(self._addresses) + 1
            self._addresses[node] = bytes([10, 0, number >> 8 & 255, number & 255])
            self._capture.name(self._addresses[node], node)
        return self._addresses[node]


def write_capture(
    records: Iterable[Record], header: Header, path: str | Path, *, annotate: bool = False
) -> None:
    """Write a trace to a capture file: pcapng if `path` ends in `.pcapng`, and pcap otherwise.

    With `annotate`, the capture tells wire-dump which traffic came from the suite. The records must then be the
    whole trace of a case.
    """
    path = Path(path)
    with path.open("wb") as file:
        writer = PcapWriter(Pcapng(file) if path.suffix == ".pcapng" else Pcap(file), header, annotate=annotate)
        for record in records:
            writer.write(record)


def _remark(fate: str, detail: str) -> str:
    return "; ".join(filter(None, ("" if fate == "passed" else fate, detail)))


def _comment(text: str) -> bytes:
    # An option holds at most 65,535 bytes, and longer comments do not help.
    return _option(1, text.encode(errors="backslashreplace")[:4096]) + _option(0, b"")


def _option(code: int, value: bytes) -> bytes:
    return struct.pack("<HH", code, len(value)) + _padded(value)


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % 4)
