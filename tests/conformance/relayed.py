"""Fixtures for testing the suite's proxy: a client and a server on plain sockets, with the proxy in between."""

import asyncio
import contextlib
import random
import socket
import struct
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Literal

from conformance.harness.connection import split_address
from conformance.harness.proxy.network import Network
from conformance.trace.record import Closed, Record, Sent
from conformance.trace.store import Trace
from conformance.wire.frame import Frame
from tests.conformance.valid_messages import built

BOUND = 60.0
"""The timeout in seconds for anything that a test expects to happen."""
VOTES = frozenset({7})


def stream(*parts: Frame | bytes) -> bytes:
    return b"".join(part if isinstance(part, bytes) else part.encode() for part in parts)


class Socket:
    """One end of a TCP connection, with helpers that check the exact bytes received."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def write(self, *parts: Frame | bytes) -> None:
        self._writer.write(stream(*parts))

    async def drain(self) -> None:
        async with asyncio.timeout(BOUND):
            await self._writer.drain()

    async def expect(self, *parts: Frame | bytes) -> None:
        """Read from the connection, and assert that exactly these frames or bytes come next."""
        wanted = stream(*parts)
        async with asyncio.timeout(BOUND):
            assert await self._reader.readexactly(len(wanted)) == wanted

    async def read(self, size: int) -> bytes:
        """Wait for data, and return up to `size` bytes."""
        async with asyncio.timeout(BOUND):
            return await self._reader.read(size)

    async def read_to_end(self) -> tuple[bytes, Literal["fin", "reset"]]:
        """Read until the connection ends, and return the data and whether it ended with a FIN or a reset."""
        got = b""
        try:
            async with asyncio.timeout(BOUND):
                while data := await self._reader.read(1 << 16):
                    got += data
        except ConnectionResetError:
            return got, "reset"
        return got, "fin"

    def finish(self) -> None:
        self._writer.write_eof()

    def close(self) -> None:
        self._writer.close()

    async def abort(self) -> None:
        """Abort the connection, and wait until its socket is closed."""
        self._writer.transport.abort()
        with contextlib.suppress(OSError):
            await self._writer.wait_closed()

    def reset(self) -> None:
        sock = self._writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._writer.transport.abort()


class Server:
    """A listener that stands in for a node, and queues its connections until the test accepts them."""

    def __init__(self) -> None:
        self.address = ""
        self._all: list[Socket] = []
        self._accepted: asyncio.Queue[Socket] = asyncio.Queue()
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._all.append(Socket(reader, writer))
            self._accepted.put_nowait(self._all[-1])

        self._server = await asyncio.start_server(accept, "127.0.0.1", 0, limit=1 << 16)
        self.address = "127.0.0.1:%d" % self._server.sockets[0].getsockname()[1]  # noqa: UP031 - sockets give tuples

    async def accept(self) -> Socket:
        async with asyncio.timeout(BOUND):
            return await self._accepted.get()

    @property
    def has_waiting(self) -> bool:
        return not self._accepted.empty()

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        for end in self._all:
            await end.abort()


@dataclass(slots=True)
class Pair:
    """A proxy network that listens on `address` and forwards to the node n2, which `server` plays."""

    trace: Trace
    network: Network
    server: Server
    address: str
    dialled: list[Socket] = field(default_factory=list)

    async def dial(self) -> Socket:
        self.dialled.append(await dial(self.address))
        return self.dialled[-1]

    async def connect(self, name: str = "n1", lane: str = "all") -> tuple[Socket, Socket]:
        """Connect through the proxy and deliver a hello. Return the client's socket and the node's socket."""
        near = await self.dial()
        near.write(hello(name, lane))
        far = await self.server.accept()
        await far.expect(hello(name, lane))
        return near, far

    @property
    def fates(self) -> list[tuple[str | None, str | None, str, str]]:
        """The source, target, frame type and fate (such as passed or dropped) of each frame in the trace."""
        sent = (record for record in self.trace if isinstance(record, Sent))
        return [(record.source, record.target, record.frame.kind, record.fate) for record in sent]

    @property
    def ends(self) -> list[tuple[str | None, str]]:
        return [(record.source, record.how) for record in self.trace if isinstance(record, Closed)]

    async def seen(self, fate: str, kind: str = "VOTE_REQUEST") -> Record:
        """Wait until the trace has a frame of type `kind` with this fate, and return its record."""

        def fits(record: Record) -> bool:
            return isinstance(record, Sent) and (record.fate, record.frame.kind) == (fate, kind)

        return await self.trace.wait(fits, seconds=BOUND)

    async def recorded(self, frame: Frame) -> None:
        """Wait until `frame` is in the trace, whatever happened to it."""
        await self.trace.wait(lambda record: isinstance(record, Sent) and record.frame == frame, seconds=BOUND)

    async def ended(self, how: str) -> None:
        """Wait until the trace shows that one side closed a connection in the way `how`."""
        await self.trace.wait(lambda record: isinstance(record, Closed) and record.how == how, seconds=BOUND)


@contextlib.asynccontextmanager
async def pair(seed: int = 1) -> AsyncIterator[Pair]:
    """Start a stand-in for node n2 behind a proxy, and close all connections when the block exits."""
    trace = Trace()
    network = Network(trace, random.Random(seed))
    server = Server()
    await server.start()
    network.serve("n2", server.address)
    pair = Pair(trace, network, server, await network.listen("n2"))
    try:
        yield pair
    finally:
        async with asyncio.timeout(BOUND):
            await network.close()
            for end in pair.dialled:
                await end.abort()
            await server.close()


async def dial(address: str) -> Socket:
    async with asyncio.timeout(BOUND):
        return Socket(*await asyncio.open_connection(*split_address(address)))


def hello(name: str, lane: str = "all") -> Frame:
    return built("PEER_LIST.hello", name, lane=lane)


def vote(term: int, name: str = "n1") -> Frame:
    return Frame(7, name.encode(), b"\x81\xa4term" + term.to_bytes(1))


def ping(number: int) -> Frame:
    return Frame(17, b"", b"\x81\xa2id" + number.to_bytes(1))
