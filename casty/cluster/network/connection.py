"""`Connection`: one TCP connection with a peer, from bytes to frames and back.

How it works. `buffer_updated` cuts the bytes into frames and gives each to the owner (`Mesh`). `send`
queues a frame. The frames of one turn of the event loop leave together, and so do the answers to frames that
arrived together. If they are many, some leave earlier (`FLUSH_FRAMES`): the peer then handles these while this
node continues. Otherwise each of the two would wait while the other one works.

What must never happen: a peer that does not read makes this node use unlimited memory. So the unsent bytes (the
backlog) are bounded:

- From `HIGH_WATER` on, senders that can wait do so, in the order in which they came (`wait_writable`). Each
  keeps its own message meanwhile, so the backlog holds at most `HIGH_WATER` and one frame of them.
- From `CONGESTED_AT` on, Raft messages are dropped. Raft sends them again.
- Answers can neither wait nor be dropped. Instead, this node stops reading from the peer until the peer reads
  (spec MSG-10). So the backlog holds only the answers to asks that were already here.
- From `DISCONNECT_AT` on, the connection ends if the peer reads nothing, and at `BACKLOG_MAX` in any case.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Protocol, cast

from casty.base import descriptors
from casty.cluster.network.address_book import Dial
from casty.cluster.node.address import Address
from casty.errors import NodeUnreachableError, ProtocolError
from casty.raft.types import ClusterId, NodeId, ServerId
from casty.wire.frames import Frame, FrameDecoder
from casty.wire.messages import Hello

logger = logging.getLogger(__name__)

HELLO_BYTES_MAX = 4096
"""Frame size limit until the peer's hello is accepted (spec HELLO-3)."""

HIGH_WATER = 1 << 20
"""Unsent bytes from which senders wait. From here on, a peer that does not read its answers is not read from
(spec MSG-10)."""

CONGESTED_AT = 16 << 20
"""Unsent bytes from which messages that can be dropped are dropped. A frame of the largest size still fits."""

DISCONNECT_AT = 64 << 20
DISCONNECT_SECONDS = 2.0
"""Unsent bytes at which the connection ends if the peer has read nothing for so many seconds. Answers cannot be
dropped, but a peer must not fill this node's memory by asking without reading (spec MSG-10)."""

BACKLOG_MAX = 256 << 20
"""Unsent bytes at which the connection ends, even if the peer reads."""

STALL_SECONDS = 10.0
"""If a peer reads nothing for so long, senders no longer wait for it: messages become dead letters, and asks
fail, until it reads again."""

BLOCKED_SECONDS = 3.0
"""This node looks at each connection once a second. If it did not for so long, its event loop was blocked."""

READ_BYTES = 64 << 10
"""Limit of one read: about a hundred small frames, or a large part of a large one."""

BATCH_MAX = 4
"""Limit of frames that are handled together. Their answers may be sent together, too. With many, a lot would be
answered before this node notices that the peer does not read (spec MSG-10)."""

FLUSH_FRAMES = 16
"""So many queued frames are written before the end of the turn. Each write costs about as much as a tenth of
their handling."""

ITERATION_BYTES_MAX = 64 << 10
"""A sender that has queued so many bytes in one turn of the loop lets other tasks run."""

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


class Connection(asyncio.BufferedProtocol):
    """One connection. `dial` has the address and lane if this node dialled it, and is None if it was accepted.

    It reads into its own buffer. With `asyncio.Protocol`, the loop would allocate 256 KiB for each read, which
    can cost more than handling a small frame.
    """

    _looked_at = 0.0
    """The time of the last `note_progress`."""
    _is_stalled = False
    """Whether the peer had read nothing for STALL_SECONDS then."""

    def __init__(self, owner: Owner, dial: Dial | None = None) -> None:
        self.dial = dial
        self.hello: Hello | None = None
        """The peer's hello, once it is accepted."""
        self.cluster_id: ClusterId | None = None
        """The id of the peer's cluster, once the peer has announced it (spec FORM-7)."""
        self.node_id = NodeId("")
        self.server: ServerId | None = None
        self.heard_at = 0.0
        """When bytes last arrived, on the loop's clock."""
        self.pinged_at: float | None = None
        """When a ping was sent, if no bytes have arrived since; else None."""
        self.is_open = False
        """Both hellos are accepted, and neither side has closed the connection."""
        self.has_listed = False
        """The peer has sent a PEER_LIST after its hello."""
        self.is_over = False
        """One side has closed it. Nothing more is sent."""
        self.lost = False
        self.has_failed = False
        """One side has sent an ERROR, so the end of the connection needs no other explanation."""
        self.cause: Exception | None = None
        """The system's error when the connection was lost; None if there was none."""
        self._has_begun = False
        self.ends_batch = True
        """The frame that is being handled is the last of those that arrived together."""
        self.is_single = False
        """The frame that is being handled arrived alone. So no other answer can leave with its own."""
        self.is_busy = False
        """Senders have to wait: see `wait_writable`."""
        self.complaints: set[str] = set()
        """The mistakes that were already reported to the peer or in the log."""
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        self._room = memoryview(bytearray(HELLO_BYTES_MAX))
        """The buffer for one read."""
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self.queued_bytes = 0
        """All bytes that were ever queued on this connection."""
        self._handed = 0
        """Of those, the bytes that the transport got."""
        self._turn_start = 0
        """The value of `queued_bytes` when the last turn of the loop ended."""
        self._flush_due = False
        self.is_paused = False
        """The peer reads too slowly."""
        self._held = False
        self._held_bytes = 0
        self._taken = 0
        """The bytes that the kernel had taken at the last `note_progress`, and those that the transport still
        had."""
        self._left = 0
        self._moved_at = 0.0
        """When the peer last read some of the unsent bytes, or when they began to wait."""
        self._line: OrderedDict[asyncio.Future[None], Callable[[], object]] = OrderedDict()
        """The waiting senders in order, each with the function that sends its message."""
        self._is_served = False
        self._waiters: list[asyncio.Future[None]] = []

    def __repr__(self) -> str:
        way = "to" if self.dial is not None else "from"
        state = "open" if self.is_open else "not open"
        return f"<Connection {way} {self.node_id or self.peer_host or '?'} {state}>"

    def is_new(self, complaint: str) -> bool:
        """Whether this mistake is new on this connection. False after COMPLAINTS_MAX, because a peer may invent
        some."""
        is_new = complaint not in self.complaints and len(self.complaints) < COMPLAINTS_MAX
        if is_new:
            self.complaints.add(complaint)
        return is_new

    # -------------------------------------------------------------------------------------------- sending

    def send(self, data: bytes, *, flush: bool = False) -> None:
        """Queues an encoded frame. It leaves at the latest at the end of this turn of the event loop. Never
        waits.

        Frames sent while a read is handled leave at the latest when the whole read is handled. `flush` sends
        now, which is faster if no other frame follows. Does nothing if the connection has ended.
        """
        if self.is_over:
            return
        if self.is_paused and self.backlog >= DISCONNECT_AT and self._is_unread():
            return
        out = self._out
        out.append(data)
        self.queued_bytes = queued = self.queued_bytes + len(data)
        if flush or len(out) >= FLUSH_FRAMES or queued - self._handed >= HIGH_WATER:
            self.flush()
        elif not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._end_turn)

    def flush(self) -> None:
        """Writes all queued frames now."""
        if self._out and self._transport is not None:
            data = b"".join(self._out)  # copies nothing if it is one frame
            self._out.clear()
            self._handed = self.queued_bytes
            self._transport.write(data)

    def _end_turn(self) -> None:
        self._flush_due = False
        self._turn_start = self.queued_bytes
        self.flush()

    @property
    def backlog(self) -> int:
        """Unsent bytes: queued here, or not yet taken by the kernel."""
        return self.queued_bytes - self._handed + self._unwritten()

    def _unwritten(self) -> int:
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    def has_left(self, queued_bytes: int) -> bool:
        """Whether the kernel has taken everything up to this value of `queued_bytes`."""
        return self._handed - self._unwritten() >= queued_bytes

    @property
    def has_queued_enough(self) -> bool:
        """Whether a sender should let other tasks run before it sends more."""
        return self.queued_bytes - self._turn_start >= ITERATION_BYTES_MAX

    @property
    def is_congested(self) -> bool:
        """Whether messages that can be dropped should be dropped."""
        return self.is_paused and self.backlog >= CONGESTED_AT

    # ----------------------------------------------------------------------------------------- waiting to send

    async def wait_writable(self, put: Callable[[], object]) -> None:
        """Waits until the peer has read enough and all earlier senders have sent, then calls `put`, which
        sends.

        A sender that is cancelled before its turn has sent nothing; after its turn it has sent everything.
        Raises the exceptions of `put`. Raises NodeUnreachableError if the connection has ended or the peer has
        read nothing for STALL_SECONDS; nothing was sent then.
        """
        if self._is_stalled:
            raise self._stalled()
        turn: asyncio.Future[None] = self._loop.create_future()
        self._line[turn] = put
        try:
            await turn
        finally:
            self._line.pop(turn, None)

    def _serve_line(self) -> None:
        """Lets the waiting senders send, in order, until the peer has enough unsent bytes again.

        In one turn of the loop they send little more than `ITERATION_BYTES_MAX` bytes, so that other tasks can
        run.
        """
        self._is_served = False
        limit = self.queued_bytes + ITERATION_BYTES_MAX
        while self._line and not (self.is_paused or self.is_over) and self.queued_bytes < limit:
            turn, put = self._line.popitem(last=False)
            if turn.done():
                continue  # cancelled
            try:
                put()
            except Exception as error:
                _fail(turn, error)
            else:
                turn.set_result(None)
        self.flush()
        if not (self.is_paused or self.is_over):
            self._go_on()

    def _go_on(self) -> None:
        """Continues with the waiting senders, because the peer reads again."""
        self.is_busy = bool(self._line)
        if self.is_busy and not self._is_served:
            self._is_served = True
            self._loop.call_soon(self._serve_line)

    def _dismiss(self, error: NodeUnreachableError) -> None:
        """Fails all waiting senders."""
        line = list(self._line)
        self._line.clear()
        for turn in line:
            if not turn.done():
                _fail(turn, error)

    def _stalled(self) -> NodeUnreachableError:
        return NodeUnreachableError(
            f"node {self.node_id} reads too slowly: it has read nothing for {STALL_SECONDS:g} s"
        )

    # ---------------------------------------------------------------------------------------------- ending

    def accept_frames_up_to(self, frame_bytes_max: int) -> None:
        """Allows larger frames, because the peer's hello is accepted."""
        self._decoder.frame_bytes_max = frame_bytes_max
        self._room = memoryview(bytearray(READ_BYTES))

    def close(self) -> None:
        """Ends the connection after its queued frames are sent, or after LINGER_SECONDS."""
        if self.is_over or self._transport is None:
            return
        self.flush()
        self.is_over = True
        self.is_open = False
        unwritten = self._unwritten()
        self._transport.close()  # under TLS, this may clear the count of unwritten bytes
        if unwritten:
            self._loop.call_later(LINGER_SECONDS, self.abort)

    def abort(self) -> None:
        """Ends the connection at once. The owner hears of it in the next turn of the loop."""
        self.is_over = True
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
        while not self.lost:
            waiter = self._loop.create_future()
            self._waiters.append(waiter)
            await waiter

    @property
    def peer_host(self) -> str:
        """The peer's IP address; empty if the system does not know it."""
        if self._transport is None:
            return ""
        name = cast("tuple[str, int] | None", self._transport.get_extra_info("peername"))
        return name[0] if name else ""

    @property
    def place(self) -> Address | str:
        """Where the peer is, before its hello: the dialled address, or the host that it came from."""
        return self.dial.address if self.dial is not None else self.peer_host

    def is_other_end_of(self, other: Connection) -> bool:
        """Whether both objects are the two ends of one connection, because this node dialled itself."""
        if self._transport is None or other._transport is None:
            return False
        here, there = self._transport.get_extra_info, other._transport.get_extra_info
        ends = here("sockname"), here("peername")
        return None not in ends and ends == (there("peername"), there("sockname"))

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

    # -------------------------------------------------------------------- asyncio.BufferedProtocol's methods

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=HIGH_WATER)
        if self.dial is not None and (made := transport.get_extra_info("socket")) is not None:
            descriptors.claim(made.fileno())  # the listener claims accepted ones
        self.heard_at = self._loop.time()
        self._owner.connection_started(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._room

    def buffer_updated(self, nbytes: int) -> None:
        """Takes bytes from the peer, and handles the frames that are complete."""
        self.heard_at = self._loop.time()
        self.pinged_at = None
        data = bytes(self._room[:nbytes])
        if not self._has_begun:
            self._has_begun = True
            if (error := _other_protocol(data[:16])) is not None:
                self._owner.close_with_error(self, error)
                return
        self._decoder.receive_data(data)
        if self._held:
            self._held_bytes += nbytes
            self._read_or_wait()
        else:
            self._handle_frames()

    def _handle_frames(self) -> None:
        """Handles the frames that are complete, unless the connection is held."""
        decoder, owner = self._decoder, self._owner
        was_due, self._flush_due = self._flush_due, True
        count = 0
        try:
            while not (self.is_over or self._held or (self.is_paused and self._is_read_later())):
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
        except ProtocolError as fault:
            owner.close_with_error(self, fault)
        finally:
            self._flush_due = was_due
            self.is_single = False
            self._turn_start = self.queued_bytes
            if self._out:
                self.flush()

    def hold(self) -> None:
        """Stops handling frames until `release`."""
        self._held = True

    def release(self) -> None:
        """Handles the frames that have waited, and continues."""
        self._held = False
        self._held_bytes = 0
        self._read_or_wait()

    def _is_read_later(self) -> bool:
        """Whether to stop reading: because the peer is not accepted yet, or does not read its answers (spec
        MSG-10).

        On a connection that this node dialled, the second reason does not count. Otherwise two busy nodes could
        wait for each other for ever.
        """
        return self._held_bytes > HELLO_BYTES_MAX or (self.is_paused and self.dial is None)

    def _read_or_wait(self) -> None:
        if self._transport is None or self.is_over:
            return
        is_later = self._is_read_later()
        if not self._transport.is_closing():  # then uvloop may raise an exception
            if is_later:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()
        if not is_later:
            self._loop.call_soon(self._handle_frames)

    def note_progress(self) -> None:
        """Counts progress in sending as a sign of life of the peer.

        On a slow network, a large frame can delay the answer to a ping for longer than DEAD_SECONDS.
        """
        now = self._loop.time()
        left = self._unwritten()
        taken = self._handed - left
        if self._left and taken > self._taken:
            self.heard_at = self._moved_at = now
            self.pinged_at = None
        elif now - self._looked_at >= BLOCKED_SECONDS:
            self._moved_at = now  # this node was blocked, and could not write
        self._looked_at = now
        self._taken, self._left = taken, left
        if self.is_paused:
            self._give_up_if_unread(now)

    def _is_unread(self) -> bool:
        """Ends the connection if too much is unread. Returns whether it has ended."""
        self.note_progress()
        return self.is_over

    def _give_up_if_unread(self, now: float) -> None:
        self._is_stalled = now - self._moved_at >= STALL_SECONDS
        if self._is_stalled:
            self._dismiss(self._stalled())
        backlog = self.backlog
        if backlog >= BACKLOG_MAX or (backlog >= DISCONNECT_AT and now - self._moved_at >= DISCONNECT_SECONDS):
            self._owner.peer_stalled(self)
            self.abort()

    def eof_received(self) -> bool:
        cut = self._decoder.receive_eof()
        if cut is not None:
            self._owner.frame_truncated(self, cut)
        return False  # closes this side, too (spec FRAME-8)

    def pause_writing(self) -> None:
        self.is_paused = self.is_busy = True
        self._moved_at = self._loop.time()
        self._read_or_wait()

    def resume_writing(self) -> None:
        self.is_paused = self._is_stalled = False
        self._read_or_wait()
        self._go_on()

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
        self.is_over = True
        self._out.clear()
        self.queued_bytes = self._handed
        self._dismiss(NodeUnreachableError(f"the connection with node {self.node_id} ended before this left"))
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._owner.connection_ended(self)


def _fail(turn: asyncio.Future[None], error: Exception) -> None:
    turn.set_exception(error)
    turn.exception()  # marks it as seen: asyncio must not log it if the sender was cancelled


def _other_protocol(start: bytes) -> ProtocolError | None:
    """The error for a connection that begins like TLS or a text protocol; None for any other beginning."""
    if start.startswith(TLS_RECORD):
        return ProtocolError("HELLO_EXPECTED", "HELLO-1", "it uses TLS, and this node does not")
    if WORDS.match(start):
        text = f"it is not a node: it begins with {start.split()[0].decode(errors='replace')}"
        return ProtocolError("FRAME_TOO_LARGE", "HELLO-3", text)
    return None
