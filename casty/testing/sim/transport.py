"""`SimulatedTransport`: asyncio's transport for a simulated connection."""

import asyncio
from contextvars import copy_context
from typing import Any

from casty.network.connection import Connection
from casty.testing.sim.network import End

HIGH_WATER = 64 << 10
READ_BYTES = 256 << 10


class SimulatedTransport(asyncio.Transport):
    """A transport that calls its protocol in the same sequence as asyncio's socket transport."""

    def __init__(self, loop: asyncio.AbstractEventLoop, end: End, protocol: asyncio.BaseProtocol) -> None:
        super().__init__({"peername": tuple(end.there), "sockname": tuple(end.here)})
        self._loop = loop
        self._end = end
        self._protocol: Any = protocol
        self._buffer = bytearray()
        self._high = HIGH_WATER
        self._low = HIGH_WATER // 4
        self._is_paused = False
        """The protocol was told to pause writing."""
        self._is_reading = self._reads_later = False
        self._is_closing = self._is_lost = False
        self._is_read_due = False
        self._context = copy_context()
        """As in asyncio, protocol callbacks run in the context in which the transport was created."""

    def begin(self, begun: asyncio.Future[None]) -> None:
        self._protocol.connection_made(self)
        self._loop.call_soon(self._start)
        self._loop.call_soon(lambda: begun.set_result(None) if not begun.done() else None)

    def _start(self) -> None:
        self._end.changed = self._poll
        if not self._is_closing and not self._reads_later:
            self._is_reading = True
        self._poll()

    # ------------------------------------------------------------------------------------------------ reading

    def _poll(self) -> None:
        """Schedule a read or a write if the connection is ready for one."""
        end = self._end
        if (end.was_reset and not self._is_lost and not self._is_read_due) or (
            self._is_reading and not self._is_read_due and (end.received or end.has_ended)
        ):
            self._is_read_due = True
            self._loop.call_soon(self._read, context=self._context)
        if self._buffer and end.room:
            self._loop.call_soon(self._write_more, context=self._context)

    def _read(self) -> None:
        self._is_read_due = False
        if self._is_lost:
            return
        if self._end.was_reset:
            if self._is_reading or self._buffer:
                self._lose(ConnectionResetError(104, "Connection reset by peer"))
            return
        if not self._is_reading:
            return
        try:
            if self._end.received:
                self._hand_over()
            elif self._end.has_ended:
                self._is_reading = False
                if not self._protocol.eof_received():
                    self._close()
                return
        except Exception as error:
            # As in asyncio, the error closes the connection and reaches the loop's exception handler.
            self._lose(error)
            raise
        self._poll()

    def _hand_over(self) -> None:
        if isinstance(self._protocol, asyncio.BufferedProtocol):
            room = memoryview(self._protocol.get_buffer(-1))
            data = self._end.read(len(room))
            room[: len(data)] = data
            self._protocol.buffer_updated(len(data))
        else:
            self._protocol.data_received(self._end.read(READ_BYTES))

    def pause_reading(self) -> None:
        self._reads_later = True
        self._is_reading = False

    def resume_reading(self) -> None:
        self._reads_later = False
        if not self._is_closing:
            self._is_reading = True
            self._poll()

    def is_reading(self) -> bool:
        return self._is_reading

    # ------------------------------------------------------------------------------------------------ writing

    def write(self, data: Any) -> None:
        if self._is_lost or not data:
            return
        view = memoryview(data)
        if not self._buffer:
            try:
                view = view[self._end.write(view) :]
            except OSError as error:
                self._lose(error)
                return
        if view:
            self._buffer += view
            if len(self._buffer) > self._high and not self._is_paused:
                self._is_paused = True
                self._protocol.pause_writing()

    def _write_more(self) -> None:
        if self._is_lost or not self._buffer:
            return
        try:
            del self._buffer[: self._end.write(bytes(self._buffer[: self._end.room]))]
        except OSError as error:
            self._lose(error)
            return
        if self._is_paused and len(self._buffer) <= self._low:
            self._is_paused = False
            self._protocol.resume_writing()
        if not self._buffer and self._is_closing:
            self._lose(None)

    def get_write_buffer_size(self) -> int:
        return len(self._buffer)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = HIGH_WATER if high is None else high
        self._low = self._high // 4 if low is None else low

    # ------------------------------------------------------------------------------------------------ closing

    def close(self) -> None:
        # Casty's connections may also run over TLS, which is not simulated, so they must follow its rules.
        if self._is_closing and isinstance(self._protocol, Connection):
            msg = f"{self._protocol!r} closed its transport twice, which makes a TLS transport unusable"
            raise RuntimeError(msg)
        self._close()

    def _close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._is_reading = False
            if not self._buffer:
                self._lose(None)

    def abort(self) -> None:
        self._lose(None)

    def is_closing(self) -> bool:
        return self._is_closing

    def _lose(self, error: Exception | None) -> None:
        if self._is_lost:
            return
        self._is_lost = self._is_closing = True
        self._is_reading = False
        self._buffer.clear()
        self._loop.call_soon(self._call_connection_lost, error)

    def _call_connection_lost(self, error: Exception | None) -> None:
        try:
            self._protocol.connection_lost(error)
        finally:
            self._end.changed = lambda: None
            self._end.close()

    # --------------------------------------------------------------------------------------------- the protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        protocol: asyncio.BaseProtocol = self._protocol
        return protocol
