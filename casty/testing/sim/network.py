"""The network between the simulated computers.

It behaves like TCP. No data is lost or reordered while both ends live, and a sender must wait if the receiver
does not read. A cut delays all data until some time after it has healed.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable
from functools import cache
from random import Random
from typing import NamedTuple

from casty.testing.sim.clock import Clock

BACKLOG = 128
SYN_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""How long a kernel waits before it asks for a connection again."""

RETRY_SECONDS_MAX = 1.0
"""The time from the end of a cut until the delayed data is sent again."""


class Place(NamedTuple):
    host: str
    port: int


class Quality(NamedTuple):
    """How the network is when nothing is cut."""

    latency: tuple[float, float] = (0.0002, 0.002)
    window: int = 64 << 10
    """So many bytes may be sent and not read yet."""
    split_chance: float = 0.05
    """The chance that the bytes of one write arrive in pieces."""


class Network:
    """All computers, by their addresses, and what is cut between them."""

    def __init__(self, clock: Clock, seed: object, quality: Quality) -> None:
        self.clock = clock
        self.quality = quality
        self.hosts: dict[str, Interface] = {}
        self.bytes_carried = 0
        self.seed = seed
        self._cuts: set[tuple[str, str]] = set()
        self._walls: dict[tuple[str, str], bool] = {}
        self._held: dict[End, None] = {}
        self._connections = 0

    def new_random(self) -> Random:
        """Random numbers for one connection, which do not depend on what others draw."""
        self._connections += 1
        return Random(f"{self.seed} connection {self._connections}")

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    def cut(self, source: str, target: str) -> None:
        """Holds up all data from one computer to the other, but not the other way."""
        self._cuts.add((source, target))

    def wall(self, source: str, target: str, *, refuses: bool) -> None:
        """From here on `source` cannot dial `target`: it is refused, or gets no answer."""
        self._walls[source, target] = refuses

    def refuses(self, source: str, target: str) -> bool | None:
        """Whether an attempt to connect is refused (True) or gets no answer (False); None if it is allowed."""
        return self._walls.get((source, target))

    def heal(self, source: str, target: str) -> None:
        self._cuts.discard((source, target))
        for end in [end for end in self._held if (end.here.host, end.there.host) == (source, target)]:
            del self._held[end]
            self.clock.after(end.random.uniform(0, RETRY_SECONDS_MAX), end.pump)

    def heal_all(self) -> None:
        for way in sorted(self._cuts):
            self.heal(*way)

    def hold(self, end: End) -> None:
        self._held[end] = None


class End:
    """One end of a connection, as its kernel has it."""

    def __init__(self, interface: Interface, here: Place, there: Place, random: Random) -> None:
        self.interface, self.here, self.there, self.random = interface, here, there, random
        self.peer: End
        self.received = bytearray()
        self.has_ended = self.was_reset = False
        """What the peer did."""
        self.is_closed = self.is_gone = False
        """What happened here: closed in order, or lost with the power."""
        self.changed: Callable[[], object] = lambda: None
        """Something came, or the peer has read."""
        self._network = interface.network
        self.heard_at = self._network.clock.now
        """When something last came from the peer, or it last read."""
        self._unread = 0
        self._read_unheard = 0
        """Bytes that were read here and are not acknowledged yet."""
        self._on_its_way: deque[tuple[float, str, bytes]] = deque()
        self._is_pumping = False

    @property
    def room(self) -> int:
        return max(0, self._network.quality.window - self._unread)

    def write(self, data: bytes | memoryview) -> int:
        """Sends as much as there is room for, and returns how much. Raises OSError after a reset."""
        if self.was_reset:
            raise ConnectionResetError(errno.ECONNRESET, "connection reset by peer")
        taken = bytes(data[: self.room])
        if taken:
            self._unread += len(taken)
            self._network.bytes_carried += len(taken)
            for piece in self._pieces(taken):
                self.send("data", piece)
        return len(taken)

    def _pieces(self, data: bytes) -> list[bytes]:
        if len(data) < 2 or self.random.random() >= self._network.quality.split_chance:
            return [data]
        cuts = sorted({0, *(self.random.randrange(1, len(data)) for _ in range(self.random.randint(1, 3)))})
        return [data[start:stop] for start, stop in zip(cuts, [*cuts[1:], len(data)], strict=True)]

    def read(self, most: int) -> bytes:
        data = bytes(self.received[:most])
        del self.received[:most]
        self._read_unheard += len(data)
        if not self._network.is_cut(self.here.host, self.there.host):
            self.acknowledge()
        return data

    def acknowledge(self) -> None:
        """Tells the peer how much was read here."""
        count, self._read_unheard = self._read_unheard, 0
        peer = self.peer
        was_full = not peer.room
        peer._unread -= count
        if count:
            peer.heard_at = self._network.clock.now
        if was_full and peer.room:
            self._network.clock.after(
                self.random.uniform(*self._network.quality.latency), lambda: peer.changed()
            )

    def send(self, kind: str, data: bytes = b"") -> None:
        when = self._network.clock.now + self.random.uniform(*self._network.quality.latency)
        self._on_its_way.append((when, kind, data))
        if not self._is_pumping:
            self._is_pumping = True
            self._network.clock.at(when, self.pump)

    def pump(self) -> None:
        """Delivers what is due."""
        self.acknowledge()
        while self._on_its_way:
            when, kind, data = self._on_its_way[0]
            if self._network.is_cut(self.here.host, self.there.host):
                self._network.hold(self)
                return
            if when > self._network.clock.now:
                self._network.clock.at(when, self.pump)
                return
            self._on_its_way.popleft()
            self.peer.take(kind, data)
        self._is_pumping = False

    def take(self, kind: str, data: bytes) -> None:
        """Called when data, the end or a reset arrives."""
        self.heard_at = self._network.clock.now
        if self.is_gone or self.is_closed:
            if kind != "reset" and self.interface.is_on:
                self.send("reset")
            return
        if kind == "data":
            self.received += data
        elif kind == "end":
            self.has_ended = True
        else:
            self.was_reset = True
            self.received.clear()
        self.changed()

    def close(self) -> None:
        """Closes in order. Written data still arrives, unless received data is unread."""
        if not self.is_closed:
            self.is_closed = True
            self.interface.ends.pop(self, None)
            if not self.was_reset:
                self.send("reset" if self.received else "end")

    def lose_power(self) -> None:
        """The power is cut, so the peer is not told."""
        self.is_gone = True
        self._on_its_way.clear()

    def reset(self) -> None:
        """A router between the two ends forgets the connection and resets this end."""
        self._on_its_way.clear()
        self.take("reset", b"")


class SimulatedSocket:
    """A listening socket, or an accepted one, with the methods that a listener uses."""

    def __init__(self, interface: Interface, end: End | None = None) -> None:
        self.end = end
        self.backlog: deque[End] = deque()
        self._interface = interface
        self._place = Place("", 0)
        self._comes: Callable[[], object] | None = None

    def setsockopt(self, *option: object) -> None:
        """There is nothing to set."""

    def setblocking(self, flag: bool) -> None:
        assert not flag, "only sockets that do not block are simulated"

    def fileno(self) -> int:
        return _descriptor()

    def bind(self, place: tuple[str, int]) -> None:
        port = place[1] or self._interface.new_port()
        if port in self._interface.listening:
            raise OSError(errno.EADDRINUSE, "address already in use")
        self._place = Place(self._interface.host, port)
        self._interface.listening[port] = self

    def getsockname(self) -> Place:
        return self._place

    def listen(self, backlog: int) -> None:
        """Has no effect: connections are accepted after `watch`."""

    def watch(self, comes: Callable[[], object]) -> None:
        self._comes = comes
        if self.backlog:
            comes()

    def unwatch(self) -> bool:
        was_watched, self._comes = self._comes is not None, None
        return was_watched

    @property
    def accepts(self) -> bool:
        return self._comes is not None and len(self.backlog) < BACKLOG

    def arrive(self, end: End) -> None:
        self.backlog.append(end)
        if self._comes is not None:
            self._comes()

    def accept(self) -> tuple[SimulatedSocket, Place]:
        if not self.backlog:
            raise BlockingIOError(errno.EAGAIN, "no connection waits")
        end = self.backlog.popleft()
        return SimulatedSocket(self._interface, end), end.there

    def close(self) -> None:
        if self.end is not None:
            self.end.close()
        else:
            self._interface.listening.pop(self._place.port, None)
            for end in self.backlog:
                end.close()


@cache
def _descriptor() -> int:
    """The descriptor of all simulated sockets: a real file, because casty counts descriptors."""
    return os.open(os.devnull, os.O_RDONLY)


class Interface:
    """The network interface of one computer."""

    def __init__(self, network: Network, host: str) -> None:
        self.network = network
        self.host = host
        self.is_on = False
        self.listening: dict[int, SimulatedSocket] = {}
        self.ends: dict[End, None] = {}
        self._ports = 40_000
        network.hosts[host] = self

    def new_port(self) -> int:
        self._ports += 1
        return self._ports

    def drop(self, *, power: bool) -> None:
        """Ends all connections. After a power cut, the peers are not told."""
        self.is_on = not power
        for end in list(self.ends):
            end.changed = lambda: None
            if power:
                end.lose_power()
            else:
                end.close()
        self.ends.clear()
        self.listening.clear()

    async def connect(self, loop: asyncio.AbstractEventLoop, host: str, port: int) -> End:
        """Dials, as often as a kernel does, and returns this computer's end of the connection."""
        made: asyncio.Future[None] = loop.create_future()
        random = self.network.new_random()
        end = End(self, Place(self.host, self.new_port()), Place(host, port), random)
        self.ends[end] = None
        self._ask(end, made, 0)
        try:
            await made
        except BaseException:
            self.ends.pop(end, None)
            if hasattr(end, "peer"):
                end.close()
            raise
        return end

    def _ask(self, end: End, made: asyncio.Future[None], attempt: int) -> None:
        """Sends a SYN, and answers for the other kernel."""
        clock, there = self.network.clock, end.there.host
        latency = end.random.uniform(*self.network.quality.latency)

        def arrive() -> None:
            if made.done() or end not in self.ends:
                return
            target = self.network.hosts.get(there)
            wall = self.network.refuses(self.host, there)
            is_cut = self.network.is_cut(self.host, there) or self.network.is_cut(there, self.host)
            listening = target.listening.get(end.there.port) if target is not None else None
            if (
                target is None
                or not target.is_on
                or is_cut
                or wall is False
                or (listening is not None and not listening.accepts)
            ):
                wait = SYN_SECONDS[min(attempt, len(SYN_SECONDS) - 1)]
                clock.after(wait, lambda: self._ask(end, made, attempt + 1) if not made.done() else None)
            elif listening is None or wall:
                refusal = ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
                clock.after(latency, lambda: made.set_exception(refusal) if not made.done() else None)
            else:
                other = End(target, end.there, end.here, end.random)
                end.peer, other.peer = other, end
                target.ends[other] = None
                listening.arrive(other)
                clock.after(latency, lambda: made.set_result(None) if not made.done() else None)

        clock.after(latency, arrive)
