"""A connection that speaks the protocol with a node, and the messages received on it.

Cases, the clients of a history and the replayer use it. Either side may have dialled.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any, Final, Self, TypedDict, cast

from conformance._protocol import PING, REPLIES, RESPONSES
from conformance.harness.timeout import input_timeout
from conformance.outcome import ExpectationFailed
from conformance.trace.record import Closed, Opened, Raw, Sent
from conformance.trace.store import Trace
from conformance.wire.describe import summary, tree
from conformance.wire.frame import Frame, FrameError, FrameReader
from conformance.wire.message import Message, PayloadError, Server, decode, encode, message
from conformance.wire.msgpack_writer import is_tuple
from conformance.wire.problem import shown

_ENDS: Final = {
    "fin": "was closed by the node",
    "reset": "was closed by the node, with a reset",
    "alert": "was refused by the node, with a TLS alert",
}
HARMLESS: Final = frozenset({"PING", "PEER_LIST.peers", "PEER_LIST.hello", "HEARTBEAT"})
"""Kinds that can arrive at any time and answer no request."""
_RESPONSE_TYPES: Final = frozenset({*REPLIES.values(), RESPONSES}) - {PING}


@dataclass(frozen=True, slots=True)
class Received:
    """A message that has arrived, with its frame and its connection."""

    connection: Connection
    frame: Frame
    message: Message
    request: Message | None = None
    """The request that it answers, if the case waited for this answer."""

    @property
    def kind(self) -> str:
        """The message's kind, or MALFORMED."""
        return self.message.kind

    def __getitem__(self, field: str) -> Any:
        return self.message[field]

    def get(self, field: str, default: Any = None) -> Any:
        """The field, or the default if the message has no such field."""
        return self.message.get(field, default)

    def failure(self, expected: str, got: str, path: str = "") -> ExpectationFailed:
        """An `ExpectationFailed` that points to this frame and to the field at `path`."""
        start, end = field_range(self.frame, path) if path else (0, 0)
        return ExpectationFailed(expected, got, frame=self.frame, start=start, end=end)

    def expect(self, **fields: Any) -> Received:
        """Returns itself if it has these fields. Raises `ExpectationFailed` for the first that differs."""
        for name, wanted in fields.items():
            got = self.message.get(name)
            if got != wanted or isinstance(got, bool) != isinstance(wanted, bool):
                step = f", in answer to {summary(self.request)}" if self.request is not None else ""
                came, field = summary(self.message), f"{name}={_shown(got)}"
                came = came if field in came else f"{field} in {came}"
                raise self.failure(f"{self.kind} with {name}={_shown(wanted)}{step}", came, name)
        return self


def _shown(value: object) -> str:
    """The value of a field. Of a member list, the ids of its servers."""
    servers = [each for each in value if isinstance(each, Server)] if is_tuple(value) else []
    return ",".join(f"{node_id}/{store_id[:4].hex()}" for node_id, store_id in servers) or shown(value)


class Inbox:
    """The messages received on one or more connections, in the order of their arrival."""

    def __init__(self, name: str, timeout: float) -> None:
        self.name = name
        self.all: list[Received] = []
        """All messages since the start."""
        self._waiting: deque[Received] = deque()
        self._passed: list[Received] = []
        """Messages that `receive` skipped because they did not match."""
        self._changed = asyncio.Event()
        self._ended = ""
        self._timeout = timeout
        self.unfinished: Callable[[], bytes] = bytes
        """Returns the bytes of an incomplete frame."""

    def put(self, received: Received) -> None:
        self.all.append(received)
        self._waiting.append(received)
        self._changed.set()

    def end(self, how: str) -> None:
        """The connection has ended; `how` says how, for error messages."""
        self._ended = how
        self._changed.set()

    def skip(self) -> None:
        """Discards all waiting messages."""
        self._waiting.clear()
        self._passed.clear()

    async def receive(
        self,
        *kinds: str,
        where: Callable[[Received], bool] | None = None,
        that: str = "",
        seconds: float | None = None,
        **fields: Any,
    ) -> Received:
        """The next message of one of these kinds with these fields; other messages are skipped.

        `that` says in a failure what `where` selects: ``that="has entry 3"``. Without `kinds`, any kind
        matches. Raises `ExpectationFailed` if no such message comes within `seconds` or the connection ends.
        """
        wanted = " or ".join(kinds) or "a message"
        if fields:
            wanted += " with " + ", ".join(f"{name}={shown(value)}" for name, value in fields.items())
        if where is not None:
            assert that, "a failure must say what the case waits for"
            wanted += f" that {that}"
        last: Received | None = None
        bound = self._timeout if seconds is None else seconds
        try:
            async with input_timeout(bound):
                while True:
                    received = await self._next(wanted, last)
                    if _fits(received, kinds, fields) and (where is None or where(received)):
                        return received
                    self._passed.append(received)
                    if received.kind not in HARMLESS:
                        last = received
        except TimeoutError:
            got = f"nothing more on {self.name} for {bound:.1f} s"
            raise self._failure(wanted, got, last, seconds=bound) from None

    async def receive_pong(self, id: int) -> None:
        """Wait for the pong with this id, and keep the responses that precede it for later calls of `receive`.

        A node may answer a request before or after a later ping, so a case must not depend on that order.

        Raises:
            ExpectationFailed: The pong did not arrive in time, or the connection closed.
        """
        already_skipped = len(self._passed)
        await self.receive("PING", id=id, pong=True)
        skipped = self._passed[already_skipped:]
        self._passed[already_skipped:] = [each for each in skipped if each.frame.type not in _RESPONSE_TYPES]
        self._waiting.extendleft(each for each in reversed(skipped) if each.frame.type in _RESPONSE_TYPES)

    def expect_none(self, *kinds: str, **fields: Any) -> None:
        """Raises `ExpectationFailed` if such a message has come since the last `skip`, unless `receive`
        returned it.

        Call it after a fence: the node has then answered everything before.
        """
        for received in (*self._passed, *self._waiting):
            if _fits(received, kinds, fields):
                raise received.failure(f"no {' or '.join(kinds)}", summary(received.message))

    async def _next(self, wanted: str, last: Received | None) -> Received:
        while not self._waiting:
            if self._ended:
                failure = self._failure(wanted, f"{self.name} {self._ended}", last)
                failure.is_cut_off = True
                raise failure
            self._changed.clear()
            await self._changed.wait()
        return self._waiting.popleft()

    def _failure(
        self, wanted: str, got: str, last: Received | None, *, seconds: float = 0.0
    ) -> ExpectationFailed:
        if rest := self.unfinished():
            got += f", after {len(rest):,} bytes of an incomplete frame: {rest[:12].hex(' ')} ({rest[:12]!r})"
        if last is None:
            return ExpectationFailed(wanted, got, seconds=seconds)
        got = f"{summary(last.message)}, then {got}"
        return ExpectationFailed(wanted, got, frame=last.frame, seconds=seconds)


class Connection:
    """Sends and receives frames, and any other bytes that a case wants to send."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        peer: str,
        node: str | None,
        trace: Trace,
        timeout: float,
    ) -> None:
        self.peer = peer
        """The node id that the suite uses on this connection."""
        self.node = node
        """The node id at the other end; None until its hello if the node dialled."""
        self.hello: Received | None = None
        way = f"{peer}→{node}" if node is not None else f"the connection dialled to {peer}"
        self.inbox = Inbox(f"the connection {way}" if node is not None else way, timeout)
        self.answers_pings = True
        self.on_received: Callable[[Received], bool] = lambda _: False
        """Called with each message; True keeps it out of the inbox."""
        self.closed = asyncio.Event()
        self.closed_how = ""
        self._reader = reader
        self._writer = writer
        self._trace = trace
        self.timeout = timeout
        self.number = trace.next_connection()
        self._frames = FrameReader()
        self.inbox.unfinished = lambda: self._frames.rest
        self._reads = asyncio.create_task(self._read())

    @classmethod
    async def dial(
        cls,
        address: str,
        *,
        peer: str,
        node: str | None,
        trace: Trace,
        timeout: float,
        tls: ssl.SSLContext | None = None,
    ) -> Self:
        """Connects to a node, without a hello. Raises `OSError` or `TimeoutError`."""
        async with input_timeout(timeout):
            streams = await asyncio.open_connection(**dial_arguments(address), limit=2**20, ssl=tls)
        return cls(*streams, peer=peer, node=node, trace=trace, timeout=timeout)

    @property
    def lane(self) -> str | None:
        """The lane of the node's hello."""
        return None if self.hello is None else self.hello.get("lane")

    @property
    def certificate(self) -> bytes | None:
        """The certificate of the node under TLS."""
        tls: ssl.SSLObject | None = self._writer.get_extra_info("ssl_object")
        return None if tls is None else tls.getpeercert(binary_form=True)

    def opened(self, dialler: str | None, listener: str, lane: str | None) -> None:
        """Records the connection in the trace, once both names are known."""
        self._trace.append(Opened(self._trace.now(), self.number, dialler, listener, lane))

    def send(self, *what: Message | Frame, detail: str = "") -> None:
        """Sends messages or frames in one write. `detail="malformed"` marks frames that break the schema on
        purpose."""
        frames = [encode(one) if isinstance(one, Message) else one for one in what]
        for frame in frames:
            self._trace.append(Sent(self._trace.now(), self.number, self.peer, self.node, frame, detail=detail))
        self._write(b"".join(frame.encode() for frame in frames))

    def send_bytes(self, data: bytes, problem: str = "on purpose") -> None:
        """Sends bytes that are no complete frame."""
        self._trace.append(Raw(self._trace.now(), self.number, self.peer, self.node, data, problem))
        self._write(data)

    async def drain(self) -> None:
        """Waits until the write buffer is small. Other tasks run meanwhile, also if it is small already."""
        await asyncio.sleep(0)  # else a case that writes to a fast reader answers no pings
        with contextlib.suppress(OSError):
            await self._writer.drain()

    def pause(self) -> None:
        """Stops reading, so that the node's writes block."""
        cast("asyncio.Transport", self._writer.transport).pause_reading()

    def resume(self) -> None:
        """Reads again."""
        cast("asyncio.Transport", self._writer.transport).resume_reading()

    async def receive(self, *kinds: str, seconds: float | None = None, **fields: Any) -> Received:
        """As `Inbox.receive`, on this connection."""
        return await self.inbox.receive(*kinds, seconds=seconds, **fields)

    async def ping(self, id: int = 77) -> None:
        """Sends a ping and waits for the answer: then the node has read everything sent before (PEER-8)."""
        self.send(message("PING", self.peer, id=id, pong=False))
        try:
            await self.inbox.receive_pong(id)
        except ExpectationFailed as failure:
            failure.expected = "the connection to stay open, and a PING on it to be answered"
            raise

    async def expect_closed(
        self, expected: str = "the connection to be closed", seconds: float | None = None
    ) -> str:
        """Waits until the node closes it; returns "fin", "reset" or, under TLS, "alert". Raises
        `ExpectationFailed` if it stays open."""
        bound = self.timeout if seconds is None else seconds
        try:
            async with input_timeout(bound):
                await self.closed.wait()
        except TimeoutError:
            raise ExpectationFailed(expected, f"{self.inbox.name} still open after {bound:.1f} s") from None
        return self.closed_how

    def put_off_acknowledgements(self) -> None:
        """Delays TCP acknowledgements until something is sent, by about 40 ms on Linux."""
        self._writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)

    def finish(self) -> None:
        """Sends a FIN and continues to read."""
        with contextlib.suppress(OSError, RuntimeError):
            self._writer.write_eof()

    def reset(self) -> None:
        """Closes the connection with a RST."""
        sock = self._writer.get_extra_info("socket")
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._writer.transport.abort()

    async def close(self) -> None:
        """Closes the connection."""
        self._reads.cancel()
        await asyncio.gather(self._reads, return_exceptions=True)
        self._writer.close()
        with contextlib.suppress(OSError):
            await self._writer.wait_closed()

    def _write(self, data: bytes) -> None:
        if not self._writer.transport.is_closing():
            self._writer.write(data)

    async def _read(self) -> None:
        frames = self._frames
        how = "fin"
        try:
            while data := await self._reader.read(262144):
                frames.feed(data)
                while (frame := frames.next_frame()) is not None:
                    self._take(frame)
        except ConnectionError:
            how = "reset"
        except ssl.SSLError:
            how = "alert"
        except FrameError as error:
            how = f"sent an invalid frame: {error}"
            self._trace.append(
                Raw(self._trace.now(), self.number, self.node, self.peer, frames.rest[:65536], str(error))
            )
        self.closed_how = how
        self._trace.append(Closed(self._trace.now(), self.number, self.node, how))
        self.inbox.end(_ENDS.get(how, f"ended: {how}"))
        self.closed.set()

    def _take(self, frame: Frame) -> None:
        try:
            said = decode(frame)
        except PayloadError as error:
            said = Message("MALFORMED", frame.name.decode(errors="replace"), {"error": error})
        received = Received(self, frame, said)
        if said.kind == "PEER_LIST.hello" and self.hello is None:
            self.hello = received
            if self.node is None:
                self.node = said.name
                self.opened(said.name, self.peer, said.get("lane"))
        self._trace.append(Sent(self._trace.now(), self.number, self.node, self.peer, frame))
        if said.kind == "PING" and not said["pong"] and self.answers_pings:
            self.send(message("PING", self.peer, id=said["id"], pong=True))
            return
        if not self.on_received(received):
            self.inbox.put(received)


def field_range(frame: Frame, path: str) -> tuple[int, int]:
    """The start and end of a field in the frame; (0, 0) if there is no such field."""
    for line in tree(frame):
        if line.path == path:
            return line.start, line.end
    return 0, 0


def _fits(received: Received, kinds: tuple[str, ...], fields: dict[str, Any]) -> bool:
    said = received.message
    if said.kind == "MALFORMED":
        error: PayloadError = said["error"]
        raise ExpectationFailed(
            f"a frame that satisfies {error.rule}",
            str(error),
            frame=received.frame,
            start=error.start,
            end=error.end,
            rules=(error.rule,),
        )
    return (not kinds or said.kind in kinds) and all(
        said.get(name) == value and isinstance(said.get(name), bool) == isinstance(value, bool)
        for name, value in fields.items()
    )


class DialArguments(TypedDict):
    """Arguments that `asyncio.open_connection` and `loop.create_connection` share."""

    host: str
    port: int
    happy_eyeballs_delay: float | None


def split_address(address: str) -> tuple[str, int]:
    """Host and port of ``host:port`` or ``[v6]:port``. Raises `ValueError` for anything else."""
    host, colon, port = address.rpartition(":")
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ValueError(f"address is {address!r}; expected host:port or [v6]:port")
    return host, int(port)


def dial_arguments(address: str) -> DialArguments:
    """Arguments for asyncio that connect to ``host:port``. Raises `ValueError` as `split_address` does.

    A host name may have an address that never answers, so the next one is tried after 0.25 s. An IP address
    gets no such delay, because asyncio may leak the socket of a delayed attempt that is cancelled.
    """
    host, port = split_address(address)
    try:
        ip_address(host)
    except ValueError:
        return {"host": host, "port": port, "happy_eyeballs_delay": 0.25}
    return {"host": host, "port": port, "happy_eyeballs_delay": None}
