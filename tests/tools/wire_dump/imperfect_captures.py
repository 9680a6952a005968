"""Builds flawed packet captures of correct nodes, and computes which frames each still contains whole.

Unlike the module `damage`, this one never changes a byte. A capture may start late. It may miss, repeat,
reorder and truncate packets, and be merged with the capture of another host whose clock differs. All times are
in microseconds.
"""

import random
import struct
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgpack

from conformance._protocol import ACTOR_MSG, ASK_REQ
from conformance.trace.record import Sent
from conformance.wire.frame import Frame
from tests.tools.wire_dump.packets import ACK, FIN, RST, SYN, Packet, ipv4, pcap, segment

_HEADER_BYTES: Final = 40
_START_TIME: Final = 1_000_000_000


class Direction(NamedTuple):
    """One direction of a connection."""

    connection: int
    is_reply: bool


class Transmission(NamedTuple):
    """An IP packet that carries `size` bytes of a TCP stream, starting at `offset`.

    `hosts` are the two nodes of its connection.
    """

    time: int
    hosts: frozenset[str]
    direction: Direction
    offset: int
    size: int
    packet: bytes


class Faults(NamedTuple):
    """The flaws to give a packet capture. All but `start` and `skew` are probabilities per packet."""

    start: float
    """The fraction of the packets that were sent before the capture started."""
    loss: float
    duplication: float
    reordering: float
    truncation: float
    skew: int | None
    """How far the clock of a second host is ahead, or None if there is a single capture."""

    @classmethod
    def draw(cls, rng: random.Random) -> Faults:
        """Choose random faults. Each kind is absent from about half of the captures."""
        start = rng.choice((0, rng.random()))
        loss, duplication, reordering, truncation = (rng.choice((0, 0, 0.02, 0.2)) for _ in range(4))
        skew = rng.choice((None, rng.choice((-1, 1)) * rng.choice((50, 20_000, 1_500_000, 60_000_000))))
        return cls(start, loss, duplication, reordering, truncation, skew)


def binary_value(rng: random.Random) -> object:
    """Return a random application message whose encoding is full of bytes that look like frame headers."""
    count = rng.choice((10, 300, 1500))
    numbers = [rng.choice((0, 0, 0, 1, 1, 9, 65, rng.randrange(24), rng.randrange(256))) for _ in range(count)]
    match rng.randrange(5):
        case 0:
            return rng.randbytes(count)
        case 1:
            return [int(rng.random() < 0.1) for _ in range(count)]
        case 2:
            return bytes(numbers)
        case _:
            return struct.pack(f"{rng.choice('<>')}{count}{rng.choice('HIQ')}", *numbers)


def with_binary_messages(rng: random.Random, traffic: list[Sent]) -> list[Sent]:
    """Return the traffic with binary messages to an actor inserted after some of its frames."""
    result: list[Sent] = []
    for sent in traffic:
        result.append(sent)
        if rng.random() < 0.1:
            message = binary_value(rng)
            ask = {"id": len(result), "timeout_ms": 5000, "message": message}
            frame_type, payload = rng.choice(((ACTOR_MSG, message), (ASK_REQ, ask)))
            frame = Frame(frame_type, b"seats", msgpack.packb(payload))
            result.append(Sent(sent.time, sent.connection, sent.source, sent.target, frame))
    return result


class Network:
    """The TCP packets that carry some traffic, in the order in which they were sent."""

    def __init__(self, rng: random.Random, traffic: Iterable[Sent]) -> None:
        self.transmissions: list[Transmission] = []
        self.frames: dict[Direction, list[bytes]] = defaultdict(list)
        self._rng = rng
        self._ends: dict[int, tuple[str, str]] = {}  # (dialler, listener) by connection
        self._ports: dict[str, int] = {}
        self._first_sequence: dict[Direction, int] = defaultdict(lambda: rng.randrange(1 << 32))
        self._offsets: dict[Direction, int] = defaultdict(int)
        self._time = _START_TIME
        sent = list(traffic)
        last_frames = {each.connection: each for each in sent}
        for each in sent:
            self._send(each)
            if each is last_frames[each.connection]:
                self._close(each.connection)

    def _send(self, sent: Sent) -> None:
        assert sent.source is not None and sent.target is not None
        self._time = max(self._time, _START_TIME + round(sent.time * 1_000_000))
        if sent.connection not in self._ends:
            self._ends[sent.connection] = sent.source, sent.target
            self._transmit(Direction(sent.connection, is_reply=False), SYN)
            self._transmit(Direction(sent.connection, is_reply=True), SYN | ACK)
        direction = Direction(sent.connection, is_reply=sent.source != self._ends[sent.connection][0])
        data = sent.frame.encode()
        self.frames[direction].append(data)
        while data:
            size = self._rng.choice((1448, 1448, self._rng.randint(2, 500)))
            self._transmit(direction, ACK, data[:size])
            data = data[size:]

    def _close(self, connection: int) -> None:
        """Close a connection gracefully, reset it, or leave it open."""
        for is_reply, flags in self._rng.choice(([(False, FIN), (True, FIN)], [(True, RST)], [])):
            self._transmit(Direction(connection, is_reply), flags | ACK)

    def _transmit(self, direction: Direction, flags: int, data: bytes = b"") -> None:
        dialler, listener = self._ends[direction.connection]
        dialler_port = 20_000 + direction.connection
        listener_port = self._ports.setdefault(listener, 8001 + len(self._ports))
        ports = (listener_port, dialler_port) if direction.is_reply else (dialler_port, listener_port)
        opposite = direction._replace(is_reply=not direction.is_reply)
        offset = self._offsets[direction]
        sequence = self._first_sequence[direction] + offset - bool(flags & SYN)
        acknowledged = self._first_sequence[opposite] + self._offsets[opposite]
        content = segment(data, sequence, flags, ports=ports, acknowledged=acknowledged)
        packet = ipv4(content, back=direction.is_reply)
        self._offsets[direction] += len(data)
        self._time += 10
        hosts = frozenset((dialler, listener))
        self.transmissions.append(Transmission(self._time, hosts, direction, offset, len(data), packet))


class Capture:
    """An imperfect capture of a network's packets."""

    def __init__(self, rng: random.Random, network: Network, faults: Faults) -> None:
        self._network = network
        self._rng = rng
        self._faults = faults
        sent = network.transmissions
        if faults.skew is None:
            self._packets = self._record(sent, skew=0)
            return
        first, second = rng.choice([sorted(each.hosts) for each in sent if len(each.hosts) == 2])
        self._packets = self._record([each for each in sent if first in each.hosts], skew=0)
        self._packets += self._record([each for each in sent if second in each.hosts], faults.skew)
        self._packets.sort(key=lambda each: each.time)

    def _record(self, sent: list[Transmission], skew: int) -> list[Transmission]:
        """Return the packets that one host captures, with its timestamps and their captured sizes."""
        rng = self._rng
        faults = self._faults
        start = int(len(sent) * faults.start * rng.uniform(0.8, 1))
        recorded: list[Transmission] = []
        for each in sent[start:]:
            if rng.random() < faults.loss:
                continue
            delays = [rng.choice((15, 300, 200_000)) if rng.random() < faults.reordering else 0]
            if rng.random() < faults.duplication:
                delays.append(rng.choice((1, 200_000, 3_000_000)))
            for delay in delays:
                size = rng.randint(0, each.size) if rng.random() < faults.truncation else each.size
                recorded.append(each._replace(time=each.time + skew + delay, size=size))
        return sorted(recorded, key=lambda each: each.time)

    def file(self) -> bytes:
        """Return the capture as a pcap file."""
        return pcap(Packet(each.packet, each.time * 1000, _HEADER_BYTES + each.size) for each in self._packets)

    def frames(self) -> Iterable[list[tuple[bytes, int | None]]]:
        """Yield the frames that were sent, as one list of (bytes, time) pairs per direction of each connection.

        The time is when the capture first had all of the frame's bytes, in microseconds since its first packet.
        It is None if the capture lacks a byte.
        """
        first_copies: dict[Direction, dict[int, int]] = defaultdict(dict)
        for each in reversed(self._packets):
            offsets = range(each.offset, each.offset + each.size)
            first_copies[each.direction].update(dict.fromkeys(offsets, each.time - self._packets[0].time))
        for direction, frames in self._network.frames.items():
            times = first_copies[direction]
            timed: list[tuple[bytes, int | None]] = []
            start = 0
            for frame in frames:
                captured = [times[offset] for offset in range(start, start + len(frame)) if offset in times]
                timed.append((frame, max(captured) if len(captured) == len(frame) else None))
                start += len(frame)
            yield timed
