"""Scripted peers that can complete a valid handshake and then send arbitrary bytes."""

import asyncio
import contextlib
import os
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, cast

import msgpack

from casty import DistributedActorSystem
from casty.base import _protocol as p
from casty.network.connection import Connection
from casty.wire.frames import Frame, FrameDecoder, encode_frame
from tests.cluster.harness import BOUND, CLUSTER, client, dialled, until
from tests.network.inside import routes_of
from tests.support.servers import StreamServer


def frame(kind: int, name: str = "", payload: object = None) -> bytes:
    """Encode a frame with an arbitrary MessagePack payload, without validating it."""
    packed: bytes = msgpack.packb(payload)
    return encode_frame(kind, name, packed)


@dataclass(frozen=True)
class ReceivedFrame:
    """A frame received from the node under test, with its payload decoded."""

    type: int
    name: str
    payload: Any


class Peer:
    """The test's end of a TCP connection with a node, whichever side opened it."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        node_id: str = "peer",
        boot_id: bytes | None = None,
        cluster: str = CLUSTER,
    ) -> None:
        self.reader = reader
        self.writer = writer
        self.node_id = node_id
        self.cluster = cluster
        self.boot_id = boot_id or os.urandom(16)
        self.store_id = os.urandom(16)
        self._decoder = FrameDecoder()

    def send(self, *data: bytes) -> None:
        """Write raw bytes to the connection."""
        self.writer.write(b"".join(data))

    def say(self, kind: int, name: str = "", payload: object = None) -> None:
        """Encode and send one frame."""
        self.send(frame(kind, name, payload))

    def hello(self, *, name: Any = None, without: Any = "", **changes: object) -> bytes:
        """Return a valid handshake frame, with the fields in `changes` replaced and the field `without`
        removed.
        """
        fields: dict[str, object] = {
            "version": p.PROTOCOL_VERSION,
            "cluster": self.cluster,
            "store_id": self.store_id,
            "boot_id": self.boot_id,
            "lane": "actor",
            "address": "127.0.0.1:1",
            "expected_size": 3,
            "member": False,
            "requests": 5,
        }
        fields |= changes
        fields.pop(without, None)
        return frame(p.PEER_LIST, self.node_id if name is None else name, fields)

    async def greet(self, **changes: object) -> ReceivedFrame:
        """Perform the handshake, including the exchange of peer lists, and return the node's hello."""
        self.send(self.hello(**changes))
        answer = await self.next()
        assert answer.type == p.PEER_LIST, answer
        peers = await self.next()
        known = {"peers", "cluster_id", "leader", "commands", "collisions", "serves_reads"}
        assert {"peers"} <= set(peers.payload) <= known, peers
        self.send(frame(p.PEER_LIST, self.node_id, {"peers": []}))
        return answer

    async def next(self) -> ReceivedFrame:
        """Return the next frame, answering and skipping pings.

        Raises:
            AssertionError: The connection was closed.
            TimeoutError: No frame arrived within `BOUND` seconds.
        """
        while True:
            said = await self._frame()
            assert said is not None, "the connection ended"
            unpacked = msgpack.unpackb(said.payload, strict_map_key=False)
            if said.type == p.PING and not unpacked["pong"]:
                self.say(p.PING, "", {"id": unpacked["id"], "pong": True})
                continue
            return ReceivedFrame(said.type, said.name, unpacked)

    async def next_of(self, kind: int) -> ReceivedFrame:
        """Return the next frame of the given type, skipping all others."""
        while (said := await self.next()).type != kind:
            pass
        return said

    async def _frame(self) -> Frame | None:
        async with asyncio.timeout(BOUND):
            while (found := self._decoder.next_frame()) is None:
                data = await self.reader.read(1 << 16)
                if not data:
                    return None
                self._decoder.receive_data(data)
        return found

    async def ask(self, actor: str, message: object, number: int = 1, **fields: object) -> dict[str, Any]:
        """Send an ask with the request id `number` to an actor, and return the payload of the response."""
        self.say(p.ASK_REQ, actor, {"id": number, "message": message} | fields)
        payload: dict[str, Any] = (await self.answer(number)).payload
        return payload

    async def answer(self, number: int) -> ReceivedFrame:
        """Return the ASK_RES frame for the request id `number`, skipping all other frames."""
        while (said := await self.next_of(p.ASK_RES)).payload["id"] != number:
            pass
        return said

    async def error(self) -> tuple[str, str]:
        """Return the error code and rule id of the next ERROR frame, skipping all other frames."""
        said = await self.next_of(p.ERROR)
        return said.payload["code"], said.payload["rule"]

    async def refused(self) -> str | None:
        """Read until the connection closes, and return the code of the last ERROR frame, or None."""
        code = None
        async with asyncio.timeout(BOUND):
            with contextlib.suppress(ConnectionError):
                while (said := await self._frame()) is not None:
                    if said.type == p.ERROR:
                        code = msgpack.unpackb(said.payload)["code"]
        return code

    def stop_reading(self) -> None:
        """Stop reading from the socket, so that its buffers fill up and the node experiences backpressure."""
        cast("asyncio.Transport", self.writer.transport).pause_reading()

    def resume_reading(self) -> None:
        cast("asyncio.Transport", self.writer.transport).resume_reading()

    def close(self) -> None:
        self.writer.transport.abort()


@contextlib.asynccontextmanager
async def peer_of(
    node: DistributedActorSystem,
    node_id: str = "peer",
    *,
    greet: bool = True,
    tls: ssl.SSLContext | None = None,
    boot_id: bytes | None = None,
    **hello: object,
) -> AsyncIterator[Peer]:
    """Connect a scripted peer to `node` and yield it. Unless `greet` is false, complete the handshake first."""
    host, port = node.listen
    reader, writer = await asyncio.open_connection(host, port, ssl=tls)
    peer = Peer(reader, writer, node_id, boot_id)
    try:
        if greet:
            await peer.greet(**hello)
        yield peer
    finally:
        peer.close()
        await wait_closed(peer)


async def wait_closed(peer: Peer) -> None:
    """Wait until the peer's transport has closed."""
    with contextlib.suppress(ConnectionError):
        await peer.writer.wait_closed()


class Listener:
    """A server that a node can dial. Each accepted connection becomes a scripted `Peer`, returned by `next`."""

    def __init__(self) -> None:
        self._server: StreamServer | None = None
        self._came: asyncio.Queue[Peer] = asyncio.Queue()
        self._all: list[Peer] = []
        self.port = 0
        self.boot_id = os.urandom(16)
        self.store_id = os.urandom(16)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def __aenter__(self) -> Listener:
        await self.listen()
        return self

    async def listen(self) -> None:
        self._server = StreamServer(self._accept, self.port)
        self.port = self._server.port

    async def stop_listening(self) -> None:
        """Refuse new connections until `listen` is called again. Existing connections stay open."""
        assert self._server is not None
        self._server.close()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = Peer(reader, writer, boot_id=self.boot_id)
        peer.store_id = self.store_id
        self._all.append(peer)
        self._came.put_nowait(peer)

    async def next(self) -> Peer:
        async with asyncio.timeout(BOUND):
            return await self._came.get()

    @property
    def count(self) -> int:
        return len(self._all)

    async def greeted(self, node_id: str = "peer", **hello: object) -> Peer:
        """Accept the next connection, complete the handshake as `node_id`, and return the peer."""
        peer = await self.next()
        peer.node_id = node_id
        first = await peer.next()
        assert first.type == p.PEER_LIST, first
        peer.send(peer.hello(**{"lane": first.payload["lane"], "address": self.address, **hello}))
        second = await peer.next()
        assert {"peers"} <= set(second.payload) <= {"peers", "cluster_id", "commands", "collisions"}, second
        return peer

    async def __aexit__(self, *_: object) -> None:
        await self.stop_listening()
        for peer in self._all:
            peer.close()
        for peer in self._all:
            await wait_closed(peer)


@contextlib.asynccontextmanager
async def dialling(**options: Any) -> AsyncIterator[tuple[DistributedActorSystem, Peer, Listener]]:
    """Start a non-member node "a" that dials a scripted peer. Yield the node, the peer and its listener."""
    async with Listener() as listener, client(listener.address, node_id="a", **options) as a:
        peer = await listener.greeted()
        await until(lambda: ("peer", "actor") in routes_of(a).dialed)
        yield a, peer, listener


@dataclass(frozen=True)
class Congestion:
    """A node that is blocked in sending a 15 MiB message to a peer that does not read."""

    node: DistributedActorSystem
    peer: Peer
    connection: Connection
    sending: asyncio.Task[None]


@contextlib.asynccontextmanager
async def congested() -> AsyncIterator[Congestion]:
    """Start a node "a", and yield once its connection to the scripted peer "peer" is applying backpressure."""
    async with dialling() as (a, peer, _):
        peer.stop_reading()
        sending = asyncio.create_task(a.ref("x", node="peer").send(bytes(15 << 20)))
        connection = dialled(a, "peer")
        await until(lambda: connection.out.is_paused)
        yield Congestion(a, peer, connection, sending)
