"""One of the two sockets of a proxied connection, which distinguishes a FIN from a RST."""

import asyncio
import contextlib
import os
import select
import socket
import struct
from asyncio.trsock import TransportSocket
from collections.abc import Callable
from typing import Final, Protocol, cast

from conformance.harness.proxy.outbox import End

LAST_BYTES_MAX: Final = 1 << 23
"""The limit on bytes read from a socket after a failed write. It exceeds the kernel's receive buffer."""


class Owner(Protocol):
    """The callbacks through which an `Endpoint` reports socket events."""

    def endpoint_open(self, endpoint: Endpoint) -> None: ...
    def endpoint_wanted(self, endpoint: Endpoint) -> None: ...
    def endpoint_data(self, endpoint: Endpoint, data: bytes) -> None: ...
    def endpoint_end(self, endpoint: Endpoint, how: End) -> None: ...
    def endpoint_flow(self, endpoint: Endpoint) -> None: ...
    def endpoint_lost(self, endpoint: Endpoint) -> None: ...


class Endpoint(asyncio.Protocol):
    """One socket of a proxied connection, possibly not yet connected, that reports events to its owner."""

    def __init__(self, owner: Owner) -> None:
        self.is_congested = False
        """Whether the write buffer is full, because the remote side reads too slowly."""
        self.is_lost = False
        """Whether the socket has been closed, or was abandoned before it connected."""
        self.gone = asyncio.Event()
        """An event that is set when `is_lost` becomes true."""
        self.has_ended = False
        """Whether the other side has sent a FIN."""
        self._owner = owner
        self._transport: asyncio.Transport | None = None
        self._is_closing = False
        self._has_finished = False
        self._watch: ResetWatch | None = None

    @property
    def is_open(self) -> bool:
        """Whether the socket is connected and not closing."""
        return self._transport is not None and not self.is_lost and not self._is_closing

    def open(self) -> None:
        """Ask the owner to connect this socket, unless it has already been closed."""
        if not self.is_lost:
            self._owner.endpoint_wanted(self)

    def write(self, data: bytes) -> None:
        """Write to the socket, or silently drop the data if it is closed for writing."""
        if self._transport is not None and self.is_open and not self._has_finished:
            self._transport.write(data)

    def end(self, how: End) -> None:
        """Send a FIN or a RST. Data already written is delivered before a FIN, but a RST may discard it."""
        if how == "reset":
            self.reset()
        elif self._transport is not None and self.is_open and not self._has_finished:
            self._has_finished = True
            with contextlib.suppress(OSError):  # a RST may have arrived that the loop has not seen
                self._transport.write_eof()

    def reset(self) -> None:
        """Abort the connection with a RST. The owner gets `endpoint_lost`, but not `endpoint_end`."""
        self._is_closing = True
        if self._transport is None:
            self._mark_lost()
        elif not self.is_lost:
            sock = self._transport.get_extra_info("socket")
            # With a linger time of zero, closing the socket sends a RST.
            with contextlib.suppress(OSError):  # macOS refuses options once the connection has ended.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self._transport.abort()

    def close(self) -> None:
        """Close the socket normally, once both directions have finished."""
        self._is_closing = True
        if self._transport is not None:
            self._transport.close()

    def set_reading(self, wanted: bool) -> None:
        """Resume reading if `wanted` is true. Otherwise pause, so that TCP flow control blocks the sender."""
        if self._transport is None or self.is_lost or self.has_ended:
            return
        if wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    # The callbacks of `asyncio.Protocol`.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if self._is_closing:
            self.is_lost = False
            self.reset()
        else:
            self._owner.endpoint_open(self)

    def data_received(self, data: bytes) -> None:
        self._owner.endpoint_data(self, data)

    def eof_received(self) -> bool:
        self.has_ended = True
        assert self._transport is not None
        self._watch = ResetWatch(self._transport.get_extra_info("socket"), self._transport.abort)
        self._owner.endpoint_end(self, "fin")
        return True  # keep the socket open for writing

    def pause_writing(self) -> None:
        self.is_congested = True
        self._owner.endpoint_flow(self)

    def resume_writing(self) -> None:
        self.is_congested = False
        self._owner.endpoint_flow(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_closing:
            self._read_remaining_data()
        self.is_lost = True
        if not self._is_closing:
            self._owner.endpoint_end(self, "reset")
        self._mark_lost()

    def _mark_lost(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self.is_lost = True
        self.gone.set()
        self._owner.endpoint_lost(self)

    def _read_remaining_data(self) -> None:
        """Pass the owner any data that arrived before the socket failed.

        If a node sends ERROR and closes, the proxy's next write may fail before that frame is read. asyncio
        would discard the frame, although it explains what went wrong.
        """
        if os.name == "nt":  # a reset discards received data there, and a socket is not a file descriptor
            return
        assert self._transport is not None
        handle = self._transport.get_extra_info("socket").fileno()
        total = 0
        try:
            while not self.has_ended and total < LAST_BYTES_MAX and (data := os.read(handle, 1 << 16)):
                total += len(data)
                self._owner.endpoint_data(self, data)
        except OSError:
            pass  # The reset itself, or nothing to read.


class ResetWatch:
    """Calls `on_reset` once if a socket that is no longer read receives a RST.

    After a FIN, asyncio stops watching a socket, because it would always be readable. A relay must still
    forward a later RST without waiting for the next write. An epoll object with an empty event mask reports
    only errors, and the event loop can wait for it. Without epoll, the second write shows the reset.
    """

    def __init__(self, sock: TransportSocket, on_reset: Callable[[], None]) -> None:
        self._sock = sock
        self._on_reset = on_reset
        self._loop = asyncio.get_running_loop()
        self._poll: select.epoll | None = None
        if hasattr(select, "epoll"):
            self._poll = select.epoll(1)
            self._poll.register(sock.fileno(), 0)
            self._loop.add_reader(self._poll.fileno(), self._check_for_reset)

    def close(self) -> None:
        """Stop watching the socket. It is safe to call this more than once."""
        if self._poll is not None:
            self._loop.remove_reader(self._poll.fileno())
            self._poll.close()
            self._poll = None

    def _check_for_reset(self) -> None:
        failed = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0
        # An event without an error means that both directions have closed, so no RST can follow.
        self.close()
        if failed:
            self._on_reset()
