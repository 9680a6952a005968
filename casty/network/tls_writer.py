"""Flow control for writes to a TLS connection (spec MSG-10).

The TLS transports of asyncio and uvloop encrypt data immediately, and pass it to the underlying socket
transport, whose buffer `get_write_buffer_size` does not include. After one large write, they report an empty
buffer even if the peer has read nothing.

`TlsWriter` keeps the data until the transport has room for it, so at most about two pieces go uncounted. Memory
limits, backpressure and the checks for progress then work as they do without TLS.
"""

import asyncio
from collections.abc import Callable

from casty.network.send_queue import HIGH_WATER

PIECE_BYTES = 128 << 10
"""Maximum size of one write to the transport."""

PIECES_MAX = 4
"""Maximum number of pieces to write before yielding to the event loop."""


class TlsWriter:
    """The writing half of a TLS transport, with the flow control of a plain socket's transport.

    The transport's protocol must forward `pause_writing` and `resume_writing` to this object. The writer calls
    `on_pause` when it buffers more than `HIGH_WATER` bytes, and `on_resume` once a quarter of that remains.
    """

    def __init__(
        self, transport: asyncio.Transport, on_pause: Callable[[], None], on_resume: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._on_pause = on_pause
        self._on_resume = on_resume
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._is_transport_full = False
        self._is_paused = False
        self._is_closing = False
        transport.set_write_buffer_limits(high=PIECE_BYTES)

    def write(self, data: bytes) -> None:
        """Write `data` after the data that is already buffered, without blocking."""
        if self._buffer or self._is_transport_full:
            self._buffer += data
        elif len(data) <= PIECE_BYTES:
            self._transport.write(data)
            return
        else:
            self._buffer += data
            self._write_pieces()
        if not self._is_paused and self.get_write_buffer_size() > HIGH_WATER:
            self._is_paused = True
            self._on_pause()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that are buffered here or in the TLS transport."""
        return len(self._buffer) + self._transport.get_write_buffer_size()

    def close(self) -> None:
        """Close the transport once it has been given the buffered data."""
        self._is_closing = True
        if not self._buffer:
            self._transport.close()

    def is_closing(self) -> bool:
        """Return whether either side has begun to close the connection."""
        return self._is_closing or self._transport.is_closing()

    def pause_writing(self) -> None:
        """Stop writing to the transport, whose buffer is full."""
        self._is_transport_full = True

    def resume_writing(self) -> None:
        """Continue writing to the transport, whose buffer has drained."""
        self._is_transport_full = False
        # Defer the writes: if the socket fails during this callback, asyncio reports the loss twice.
        self._loop.call_soon(self._write_pieces)

    def _write_pieces(self) -> None:
        """Move buffered data to the transport while it has room. Then finish a close, or resume the senders."""
        for _ in range(PIECES_MAX):
            if self._buffer and not self._is_transport_full and not self._transport.is_closing():
                piece = self._buffer[:PIECE_BYTES]
                del self._buffer[:PIECE_BYTES]
                self._transport.write(piece)
        if self._transport.is_closing():
            return
        if self._buffer and not self._is_transport_full:
            self._loop.call_soon(self._write_pieces)
        if self._is_closing:
            self.close()
        elif self._is_paused and self.get_write_buffer_size() <= HIGH_WATER // 4:
            self._is_paused = False
            self._on_resume()
