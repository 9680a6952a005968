"""`Connection`: one TCP connection with a peer, from bytes to frames and back.

How it works. `buffer_updated` cuts the bytes into frames and gives each to the owner (`Mesh`). `send` gives a
frame to the `SendQueue`. The answers to frames that arrived together leave together.

What must never happen: a peer makes this node use unlimited memory. So frames are small until the peer's hello
is accepted, and this node stops reading from a peer that does not read its answers (spec MSG-10).
"""

from __future__ import annotations

import asyncio
import re
import ssl
import sys
from collections.abc import Callable
from typing import Any, Protocol, cast

from casty.base import descriptors
from casty.base.logs import Fields, Subject, logger_of
from casty.errors import ProtocolError
from casty.network.address import Address
from casty.network.address_book import Dial
from casty.network.quotas import Quota
from casty.network.roles import MEMBER
from casty.network.send_queue import HIGH_WATER, SendQueue
from casty.network.x509 import Caller, read_der
from casty.raft.types import ClusterId, NodeId, ServerId
from casty.wire.frames import Frame, FrameDecoder
from casty.wire.messages import Hello

logger = logger_of(__name__)

HELLO_BYTES_MAX = 4096
"""Frame size limit until the peer's hello is accepted (spec HELLO-3)."""

READ_BYTES = 64 << 10
"""Limit of one read: about a hundred small frames, or a large part of a large one."""

REPORTED_BYTES_MIN = 1024
"""Smaller reads fill the buffers so slowly that a check once a second is enough."""

BATCH_MAX = 4
"""Limit of frames that are handled together. Their answers may be sent together, too. With many, a lot would be
answered before this node notices that the peer does not read (spec MSG-10)."""

FRAMES_MAX = 32
"""After so many frames of one accepted connection, other work runs. So a peer that sends many asks holds up no
other one, and this node notices in time that the peer does not read the answers (spec MSG-10)."""

COMPLAINTS_MAX = 300
"""Limit of different mistakes that are remembered of one peer. The peer may invent more."""

TLS_RECORD = b"\x16\x03"
"""The first bytes of a TLS handshake. Read as a frame, they would wait for bytes that never come."""

WORDS = re.compile(rb"[A-Z]{3,}[ /-]")
"""The first bytes of HTTP, SSH, SMTP and the PROXY protocol. Read as a frame, they would only be too large."""

LINGER_SECONDS = 2.0
"""How long a closing connection may take to send what is queued."""


class Owner(Protocol):
    """Gets the events of a connection. `Mesh` is the owner."""

    def connection_started(self, connection: Connection) -> None: ...
    def frame_received(self, connection: Connection, frame: Frame) -> None: ...
    def close_with_error(self, connection: Connection, fault: ProtocolError) -> None: ...
    def frame_truncated(self, connection: Connection, what: str) -> None: ...
    def peer_stalled(self, connection: Connection) -> None: ...
    def connection_ended(self, connection: Connection) -> None: ...


class Connection(asyncio.BufferedProtocol, Subject):
    """One connection. `dial` has the address and lane if this node dialed it, and is None if it was accepted.

    It reads into its own buffer. With `asyncio.Protocol`, the loop would allocate 256 KiB for each read, which
    can cost more than handling a small frame.
    """

    quota: Quota
    """What the peer uses of this node. `AdmissionControl` sets it when the hello is accepted."""

    def __init__(self, owner: Owner, dial: Dial | None = None) -> None:
        self.dial = dial
        self.peer_host = ""
        """The peer's IP address, or empty if unknown. A TLS transport forgets it when it closes."""
        self.out = SendQueue(self._on_progress, self._overflow)
        self.hello: Hello | None = None
        """The peer's hello, once it is accepted."""
        self.cluster_id: ClusterId | None = None
        """The id of the peer's cluster, once the peer has announced it (spec FORM-7)."""
        self.node_id = NodeId("")
        self.server: ServerId | None = None
        """None before the hello, and for a light client."""
        self.caller: Caller | None = None
        """Set by `identify`, like `role`; None without TLS."""
        self.role = MEMBER
        """Without TLS, every peer may do everything."""
        self.is_limited = False
        """The peer is neither a member nor an administrator, so it shares this node with the other clients."""
        self._on_buffered: Callable[[int], None] | None = None
        self.heard_at = 0.0
        """When bytes last arrived, on the loop's clock."""
        self.pinged_at: float | None = None
        """When a ping was sent, if no bytes have arrived since; else None."""
        self.is_open = False
        """Both hellos are accepted, and neither side has closed the connection."""
        self.has_listed = False
        """The peer has sent a PEER_LIST after its hello."""
        self.lost = False
        self.has_failed = False
        """One side has sent an ERROR, so the end of the connection needs no other explanation."""
        self.cause: Exception | None = None
        """The system's error when the connection was lost; None if there was none."""
        self._has_begun = False
        self.has_begun_tls = False
        """The peer of an accepted connection has sent the first bytes of its TLS handshake."""
        self.ends_batch = True
        """The frame that is being handled is the last of those that arrived together."""
        self.is_single = False
        """The frame that is being handled arrived alone. So no other answer can leave with its own."""
        self.complaints: set[str] = set()
        """The mistakes that were already reported to the peer or in the log."""
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        self._read_buffer = memoryview(bytearray(HELLO_BYTES_MAX))
        """The buffer for one read."""
        self._transport: asyncio.Transport | None = None
        self._held = False
        self._held_bytes = 0
        self._is_throttled = False
        """It has handled FRAMES_MAX frames in this loop iteration."""
        self._ended = asyncio.Event()

    def __repr__(self) -> str:
        way = "to" if self.dial is not None else "from"
        state = "open" if self.is_open else "not open"
        return f"<Connection {way} {self.node_id or self.peer_host or '?'} {state}>"

    @property
    def is_closed(self) -> bool:
        """Whether one side has closed it. Nothing more is sent."""
        return self.out.is_closed

    def is_new(self, complaint: str) -> bool:
        """Whether this mistake is new on this connection. False after COMPLAINTS_MAX, because a peer may invent
        some."""
        is_new = complaint not in self.complaints and len(self.complaints) < COMPLAINTS_MAX
        if is_new:
            self.complaints.add(complaint)
        return is_new

    # -------------------------------------------------------------------------------------------- sending

    def send(self, data: bytes, *, flush: bool = False) -> None:
        """Queues an encoded frame; see `SendQueue.send`."""
        self.out.send(data, flush=flush)

    def _on_progress(self) -> None:
        """Counts progress in sending as a sign of life of the peer.

        On a slow network, a large frame can delay the answer to a ping for longer than DEAD_SECONDS.
        """
        self.heard_at, self.pinged_at = self._loop.time(), None

    def _overflow(self) -> None:
        self._owner.peer_stalled(self)
        self.abort()

    # ---------------------------------------------------------------------------------------------- ending

    def open(self, hello: Hello, frame_bytes_max: int) -> None:
        """Notes that the peer's hello is accepted."""
        self.hello, self.node_id, self.cluster_id = hello, hello.node_id, hello.cluster_id
        self.out.peer, self.is_open = hello.node_id, True
        self.accept_frames_up_to(frame_bytes_max)

    def limit(self, on_buffered: Callable[[int], None]) -> None:
        """Marks the peer as a client. `on_buffered` gets the bytes by which the buffers may have grown."""
        self.is_limited = True
        self._on_buffered = on_buffered

    @property
    def buffered_bytes(self) -> int:
        """The bytes of incomplete frames, and those that the peer has not read."""
        return self._decoder.buffered_bytes + self.out.backlog

    def accept_frames_up_to(self, frame_bytes_max: int) -> None:
        """Allows frames that are larger than a hello."""
        self._decoder.frame_bytes_max = frame_bytes_max
        self._read_buffer = memoryview(bytearray(READ_BYTES))

    def close(self) -> None:
        """Ends the connection after its queued frames are sent, or after LINGER_SECONDS."""
        if self.is_closed or self._transport is None:
            return
        self.out.flush()
        self.out.is_closed = True
        self.is_open = False
        unwritten = self.out.backlog
        self._transport.close()  # under TLS, this may clear the count of unwritten bytes
        if unwritten:
            self._loop.call_later(LINGER_SECONDS, self.abort)

    def abort(self) -> None:
        """Ends the connection at once. The owner hears of it in the next loop iteration."""
        self.out.is_closed = True
        self.is_open = False
        if self._transport is not None:
            self._transport.abort()

    def disown(self) -> None:
        """Ends the connection at once. The owner hears of it now."""
        self.abort()
        self._end()

    def retire(self) -> None:
        """Ends the connection like `close`. The owner hears of it now."""
        self.close()
        self._end()

    async def closed(self) -> None:
        """Waits until the connection has ended."""
        await self._ended.wait()

    @property
    def location(self) -> Address | str:
        """Where the peer is, before its hello: the dialed address, or the host that it came from."""
        return self.dial.address if self.dial is not None else self.peer_host

    @property
    def peer(self) -> str:
        """The peer's id, or its target before its hello."""
        return self.node_id or str(self.location)

    def log_fields(self) -> Fields:
        return {"peer": self.peer}

    def is_other_end_of(self, other: Connection) -> bool:
        """Whether both objects are the two ends of one connection, because this node dialed itself."""
        if self._transport is None or other._transport is None:
            return False
        here, there = self._transport.get_extra_info, other._transport.get_extra_info
        ends = here("sockname"), here("peername")
        return None not in ends and ends == (there("peername"), there("sockname"))

    def leads_to_same(self, other: Connection) -> bool:
        """Whether both peers have the same IP address, port and certificate."""
        if self._transport is None or other._transport is None:
            return False
        mine, theirs = (each.get_extra_info("peername") for each in (self._transport, other._transport))
        return mine is not None and mine == theirs and self.certificate == other.certificate

    @property
    def boot_id(self) -> bytes:
        """The id of the peer's process; empty before its hello."""
        return self.hello.boot_id if self.hello is not None else b""

    @property
    def certificate(self) -> dict[str, Any] | None:
        """The peer's certificate; None without TLS."""
        if self._transport is None:
            return None
        return cast("dict[str, Any] | None", self._transport.get_extra_info("peercert"))

    def identify(self) -> Caller:
        """Reads the peer's certificate under TLS. Raises ProtocolError if the handshake has verified none."""
        assert self._transport is not None, "a hello has arrived"
        tls = self._transport.get_extra_info("ssl_object")
        if sys.version_info >= (3, 13):
            chain: list[bytes] = [] if tls.session_reused else tls.get_verified_chain()
        else:
            found: Any = tls._sslobj.get_verified_chain() or ()
            chain = [ssl.PEM_cert_to_DER_cert(each.public_bytes()) for each in found]
        try:
            self.caller = Caller.of([read_der(each) for each in chain])
        except (ValueError, IndexError):
            text = "the certificate cannot be read, or the TLS session was resumed"
            raise ProtocolError("CERTIFICATE_MISMATCH", "HELLO-14", text) from None
        self.role = self.caller.role
        return self.caller

    # -------------------------------------------------------------------- asyncio.BufferedProtocol's methods

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self.out.transport = cast("asyncio.Transport", transport)
        name = cast("tuple[str, int] | None", transport.get_extra_info("peername"))
        self.peer_host = name[0] if name else ""
        self._transport.set_write_buffer_limits(high=HIGH_WATER)
        if self.dial is not None and (made := transport.get_extra_info("socket")) is not None:
            descriptors.claim(made.fileno())  # the listener claims accepted ones
        self.heard_at = self._loop.time()
        self._owner.connection_started(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Takes bytes from the peer, and handles the frames that are complete."""
        self.heard_at = self._loop.time()
        self.pinged_at = None
        data = bytes(self._read_buffer[:nbytes])
        if not self._has_begun:
            self._has_begun = True
            if (error := _other_protocol(data[:16])) is not None:
                self._owner.close_with_error(self, error)
                return
        self._decoder.receive_data(data)
        if nbytes > REPORTED_BYTES_MIN and self._on_buffered is not None:
            self._on_buffered(nbytes)
        if self._held:
            self._held_bytes += nbytes
            self._read_or_wait()
        else:
            self._handle_frames()

    def _handle_frames(self) -> None:
        """Handles the frames that are complete, unless the connection is held."""
        decoder, owner, out = self._decoder, self._owner, self.out
        was_due = out.cork()
        count = 0
        try:
            while not (
                out.is_closed
                or self._held
                or self._is_throttled
                or (out.is_paused and self._should_pause_reading())
            ):
                frame = decoder.next_frame()
                if frame is None:
                    break
                count += 1
                has_more = decoder.has_more
                self.is_single = count == 1 and not has_more
                self.ends_batch = not has_more or count % BATCH_MAX == 0
                owner.frame_received(self, frame)
                if not has_more:
                    break
                if count == FRAMES_MAX and self.dial is None:
                    self._is_throttled = True
                    self._read_or_wait()
                    self._loop.call_soon(self._end_throttle)
                    break
        except ProtocolError as fault:
            owner.close_with_error(self, fault)
        finally:
            self.is_single = False
            out.uncork(was_due)

    def _end_throttle(self) -> None:
        self._is_throttled = False
        self._handle_frames()
        if not self._is_throttled:
            self._read_or_wait()

    def hold(self, *, keeps_reading: bool = True) -> None:
        """Stops handling frames until `release`. If it keeps reading, the end of the stream drops them."""
        self._held = True
        if not keeps_reading:
            self._held_bytes = HELLO_BYTES_MAX + 1
            self._read_or_wait()

    def release(self) -> None:
        """Handles the frames that have waited, and continues."""
        self._held = False
        self._held_bytes = 0
        self._read_or_wait()

    def _should_pause_reading(self) -> bool:
        """Whether to stop reading: because the peer is not accepted yet, or does not read its answers (spec
        MSG-10).

        On a connection that this node dialed, the second reason does not count. Otherwise two busy nodes could
        wait for each other for ever.
        """
        return (
            self._is_throttled
            or self._held_bytes > HELLO_BYTES_MAX
            or (self.out.is_paused and self.dial is None)
        )

    def _read_or_wait(self) -> None:
        if self._transport is None or self.is_closed:
            return
        should_pause = self._should_pause_reading()
        if not self._transport.is_closing():  # then uvloop may raise an exception
            if should_pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()
        if not should_pause:
            self._loop.call_soon(self._handle_frames)

    def eof_received(self) -> bool:
        cut = self._decoder.receive_eof()
        if cut is not None:
            self._owner.frame_truncated(self, cut)
        return False  # closes this side, too (spec FRAME-8)

    def pause_writing(self) -> None:
        self.out.pause()
        if self._on_buffered is not None:
            self._loop.call_soon(self._on_buffered, self.out.backlog)  # it may end this connection
        self._read_or_wait()

    def resume_writing(self) -> None:
        self.out.is_paused = False
        self._read_or_wait()  # first, because the waiting senders may pause the queue again
        self.out.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            logger.debug("%r lost: %r", self, exc)
        self.cause = exc
        self._end()

    def _end(self) -> None:
        if self.lost:
            return
        self.lost = True
        self.is_open = False
        self.out.end()
        self._decoder = FrameDecoder()  # frees an incomplete frame now; timers and cycles keep this object
        self._ended.set()
        self._owner.connection_ended(self)


def _other_protocol(start: bytes) -> ProtocolError | None:
    """The error for a connection that begins like TLS or a text protocol; None for any other beginning."""
    if start.startswith(TLS_RECORD):
        return ProtocolError("HELLO_EXPECTED", "HELLO-1", "it uses TLS, and this node does not")
    if WORDS.match(start):
        text = f"it is not a node: it begins with {start.split()[0].decode(errors='replace')}"
        return ProtocolError("FRAME_TOO_LARGE", "HELLO-3", text)
    return None
