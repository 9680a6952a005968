"""`SendQueue`: the frames that a connection has not sent yet, and the senders that wait for room.

How it works. `send` queues a frame. The frames of one loop iteration leave together, and so do the answers to
frames that arrived together. If they are many, some leave earlier (`FLUSH_FRAMES`): the peer then handles these
while this node continues. Otherwise each of the two would wait while the other one works.

What must never happen: a peer that does not read makes this node use unlimited memory. So the unsent bytes (the
backlog) are bounded:

- From `HIGH_WATER` on, senders that can wait do so, in the order in which they came (`wait_writable`). Each
  keeps its own message meanwhile, so the backlog holds at most `HIGH_WATER` and one frame of them.
- From `CONGESTED_AT` on, Raft messages are dropped. Raft sends them again.
- Answers can neither wait nor be dropped. Instead, `Connection` stops reading from the peer until the peer
  reads (spec MSG-10). So the backlog holds only the answers to asks that were already here.
- From `DISCONNECT_AT` on, the connection ends if the peer reads nothing, and at `BACKLOG_MAX` in any case.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from casty.base.futures import fail
from casty.errors import NodeUnreachableError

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
"""`check_progress` runs once a second. If it did not for so long, this node's event loop was blocked."""

FLUSH_FRAMES = 16
"""`send` writes so many queued frames before the end of the loop iteration. Each write costs about as much as a
tenth of their handling."""

ITERATION_BYTES_MAX = 64 << 10
"""A sender that has queued so many bytes in one loop iteration lets other tasks run."""


class SendQueue:
    """The sending half of a connection.

    `on_progress` is called when the peer has read bytes that had waited, and `on_overflow` when the connection
    must end because the backlog is too large.
    """

    def __init__(self, on_progress: Callable[[], None], on_overflow: Callable[[], None]) -> None:
        self.peer = ""
        """The peer's node id, for errors."""
        self.transport: asyncio.Transport | None = None
        self.is_closed = False
        """Nothing more is sent."""
        self.is_paused = False
        """The peer reads too slowly."""
        self.is_busy = False
        """Senders must call `wait_writable`."""
        self.queued_bytes = 0
        """All bytes that were ever queued."""
        self._on_progress = on_progress
        self._on_overflow = on_overflow
        self._loop = asyncio.get_running_loop()
        self._frames: list[bytes] = []
        self._handed = 0
        """Of `queued_bytes`, those that the transport got."""
        self._iteration_start = 0
        """The value of `queued_bytes` when the last loop iteration ended."""
        self._flush_due = False
        self._checked_at = 0.0
        self._taken = self._left = 0
        """The bytes that the kernel had taken at the last `check_progress`, and those that it had not."""
        self._moved_at = 0.0
        """When the peer last read some of the unsent bytes, or when they began to wait."""
        self._is_stalled = False
        """The peer has read nothing for STALL_SECONDS."""
        self._senders: OrderedDict[asyncio.Future[None], Callable[[], object]] = OrderedDict()
        """The waiting senders in order, each with the function that sends its message."""
        self._is_serving = False

    # -------------------------------------------------------------------------------------------- sending

    def send(self, data: bytes, *, flush: bool = False) -> None:
        """Queues an encoded frame. It leaves at the latest at the end of this loop iteration. Never waits.

        `flush` sends now, which is faster if no other frame follows. Does nothing after the end.
        """
        if self.is_paused and not self.is_closed and self.backlog >= DISCONNECT_AT:
            self.check_progress()
        if self.is_closed:
            return
        frames = self._frames
        frames.append(data)
        self.queued_bytes = queued = self.queued_bytes + len(data)
        if flush or len(frames) >= FLUSH_FRAMES or queued - self._handed >= HIGH_WATER:
            self.flush()
        elif not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self.uncork, False)

    def flush(self) -> None:
        """Writes all queued frames now, unless the socket is closed."""
        # A broken socket is reported only in the next loop iteration. Until then, asyncio logs the writes.
        if self._frames and self.transport is not None and not self.transport.is_closing():
            data = b"".join(self._frames)  # copies nothing if it is one frame
            self._frames.clear()
            self._handed = self.queued_bytes
            self.transport.write(data)

    def cork(self) -> bool:
        """Collects the next frames until `uncork`, which needs the result."""
        was_due, self._flush_due = self._flush_due, True
        return was_due

    def uncork(self, was_due: bool) -> None:
        """Writes the collected frames."""
        self._flush_due = was_due
        self._iteration_start = self.queued_bytes
        if self._frames:
            self.flush()

    @property
    def backlog(self) -> int:
        """Unsent bytes: queued here, or not yet taken by the kernel."""
        return self.queued_bytes - self._handed + self._unwritten()

    def _unwritten(self) -> int:
        return self.transport.get_write_buffer_size() if self.transport is not None else 0

    def has_left(self, queued_bytes: int) -> bool:
        """Whether the kernel has taken everything up to this value of `queued_bytes`."""
        return self._handed - self._unwritten() >= queued_bytes

    @property
    def has_queued_enough(self) -> bool:
        """Whether a sender should let other tasks run before it sends more."""
        return self.queued_bytes - self._iteration_start >= ITERATION_BYTES_MAX

    @property
    def is_congested(self) -> bool:
        """Whether messages that can be dropped should be dropped."""
        return self.is_paused and self.backlog >= CONGESTED_AT

    # ------------------------------------------------------------------------------------ waiting to send

    async def wait_writable(self, put: Callable[[], object]) -> None:
        """Waits until the peer has read enough and all earlier senders have sent. Then calls `put`, which
        sends.

        A cancelled sender has sent all or nothing. Raises the exceptions of `put`. Raises NodeUnreachableError
        if the connection has ended or the peer has read nothing for STALL_SECONDS; nothing was sent then.
        """
        if self._is_stalled:
            raise self._stalled()
        sent: asyncio.Future[None] = self._loop.create_future()
        self._senders[sent] = put
        try:
            await sent
        finally:
            self._senders.pop(sent, None)

    def pause(self) -> None:
        """The transport has more than `HIGH_WATER` bytes."""
        self.is_paused = self.is_busy = True
        self._moved_at = self._loop.time()

    def resume(self) -> None:
        """The transport has room again, so the waiting senders continue."""
        self.is_paused = self._is_stalled = False
        self.is_busy = bool(self._senders)
        if self.is_busy and not self._is_serving:
            self._is_serving = True
            self._loop.call_soon(self._serve)

    def _serve(self) -> None:
        """Lets waiting senders send, in order, until the queue pauses or other tasks should run."""
        self._is_serving = False
        limit = self.queued_bytes + ITERATION_BYTES_MAX
        while self._senders and not (self.is_paused or self.is_closed) and self.queued_bytes < limit:
            sent, put = self._senders.popitem(last=False)
            if sent.done():
                continue  # cancelled
            try:
                put()
            except Exception as error:
                fail(sent, error)
            else:
                sent.set_result(None)
        self.flush()
        if not (self.is_paused or self.is_closed):
            self.resume()

    def check_progress(self) -> None:
        """Finds out whether the peer reads. If it does not, fails the waiting senders or ends the
        connection."""
        now = self._loop.time()
        left = self._unwritten()
        taken = self._handed - left
        if self._left and taken > self._taken:
            self._moved_at = now
            self._on_progress()
        elif now - self._checked_at >= BLOCKED_SECONDS:
            self._moved_at = now  # this node was blocked, and could not write
        self._checked_at, self._taken, self._left = now, taken, left
        if not self.is_paused:
            return
        idle, backlog = now - self._moved_at, self.backlog
        self._is_stalled = idle >= STALL_SECONDS
        if self._is_stalled:
            self._fail_senders(self._stalled())
        if backlog >= BACKLOG_MAX or (backlog >= DISCONNECT_AT and idle >= DISCONNECT_SECONDS):
            self._on_overflow()

    def end(self) -> None:
        """Drops the queued frames and fails the waiting senders, because the connection has ended."""
        self.is_closed = True
        self._frames.clear()
        self.queued_bytes = self._handed
        self._fail_senders(NodeUnreachableError(f"the connection with node {self.peer} ended before this left"))

    def _fail_senders(self, error: NodeUnreachableError) -> None:
        while self._senders:
            fail(self._senders.popitem(last=False)[0], error)

    def _stalled(self) -> NodeUnreachableError:
        text = f"node {self.peer} reads too slowly: it has read nothing for {STALL_SECONDS:g} s"
        return NodeUnreachableError(text)
