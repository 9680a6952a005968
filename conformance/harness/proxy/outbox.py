"""The proxy's send queue for one socket, which writes bytes in order at their planned time and rate."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Literal, Protocol

from conformance.harness.proxy.faults import Fault, Plan

type End = Literal["fin", "reset"]

JOINED_BYTES: Final = 1 << 18
"""Small writes are combined up to about this size."""


class Sink(Protocol):
    """The socket that an outbox writes to."""

    @property
    def is_open(self) -> bool: ...
    @property
    def is_congested(self) -> bool: ...
    def open(self) -> None: ...
    def write(self, data: bytes) -> None: ...
    def end(self, how: End) -> None: ...


@dataclass(slots=True)
class _Item:
    data: bytes
    due: float = 0.0
    hold: Fault | None = None
    written: int = 0
    """The number of bytes of `data` that have already been written."""
    piece: int = 0
    rate: float = 0.0
    end: End | None = None

    @property
    def is_plain(self) -> bool:
        return not self.piece and self.end is None


class Outbox:
    """A send queue for one socket that honors delays, holds and rate limits.

    `on_progress` is called whenever bytes have been written or the stream has been closed.
    """

    def __init__(self, sink: Sink, on_progress: Callable[[], None]) -> None:
        self.waiting = 0
        """The number of bytes in the queue."""
        self.is_ended = False
        """Whether the FIN or RST has been sent, or the receiver has disconnected."""
        self._sink = sink
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        self._queue: deque[_Item] = deque()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_empty(self) -> bool:
        return not self._queue

    @property
    def has_no_data(self) -> bool:
        return all(item.end for item in self._queue)

    def put(self, data: bytes) -> None:
        """Queue bytes that no fault affects. They are written by the next call to `pump`."""
        if not self.is_ended and data:
            self._queue.append(_Item(data))
            self.waiting += len(data)

    def put_planned(self, plan: Plan) -> None:
        """Queue a delivery plan's bytes with its delay, hold and rate limit, unless it drops them."""
        if self.is_ended or plan.is_lost or not plan.data:
            return
        due = self._loop.time() + plan.delay if plan.delay else 0.0
        item = _Item(plan.data, due, plan.hold, 0, plan.piece, plan.rate)
        self._queue.append(item)
        self.waiting += len(item.data)

    def put_end(self, how: End) -> None:
        """Queue a FIN or RST, to be sent after all bytes that are already queued."""
        if not self.is_ended:
            self._queue.append(_Item(b"", end=how))
        elif how == "reset" and self._sink.is_open:
            self._sink.end("reset")

    def release(self, fault: Fault) -> int:
        """Release the queued frames that `fault` holds, and return how many there were."""
        freed = [item for item in self._queue if item.hold is fault]
        for item in freed:
            item.hold = None
        self.pump()
        return len(freed)

    def discard(self) -> None:
        """Discard everything in the queue and accept nothing more, because the receiver has disconnected."""
        self._queue.clear()
        self.waiting = 0
        self.is_ended = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def pump(self) -> None:
        """Write queued items until one is held or not yet due, or the socket is not ready."""
        before = self.waiting
        while (item := self._ready()) is not None:
            if item.end:
                self._queue.popleft()
                self.is_ended = True
                self._sink.end(item.end)
            elif item.piece:
                self._write_piece(item)
            else:
                self._write_joined()
        if self.waiting != before or self.is_ended:
            self._on_progress()

    def _ready(self) -> _Item | None:
        """Return the first item if it can be written now. Otherwise start any timer or connection it needs."""
        if not self._queue or self._timer is not None:
            return None
        item = self._queue[0]
        if item.hold is not None:
            return None
        if item.due > self._loop.time():
            self._timer = self._loop.call_at(item.due, self._wake)
            return None
        if not self._sink.is_open:
            self._sink.open()
            return None
        return item if item.end or not self._sink.is_congested else None

    def _write_piece(self, item: _Item) -> None:
        piece = item.data[item.written : item.written + item.piece]
        item.written += len(piece)
        self._write(piece)
        if item.written == len(item.data):
            self._queue.popleft()
        # The timer also runs after the last piece, so that the rate limit holds across frames.
        seconds = len(piece) / item.rate
        self._timer = self._loop.call_later(seconds, self._wake)

    def _write_joined(self) -> None:
        parts = list(self._pop_joinable())
        self._write(parts[0] if len(parts) == 1 else b"".join(parts))

    def _pop_joinable(self) -> Iterator[bytes]:
        now = self._loop.time()
        size = 0
        while self._queue and size < JOINED_BYTES:
            item = self._queue[0]
            if not item.is_plain or item.hold is not None or item.due > now:
                return
            self._queue.popleft()
            size += len(item.data)
            yield item.data

    def _write(self, data: bytes) -> None:
        self.waiting -= len(data)
        self._sink.write(data)

    def _wake(self) -> None:
        self._timer = None
        self.pump()
