"""Encode frames, and split a byte stream into frames.

A frame consists of a type, a length-prefixed name and a length-prefixed payload. Feed incoming bytes to
`FrameDecoder.receive_data`, then call `next_frame` repeatedly. Because frames are parsed one at a time, those
that precede an invalid frame are still delivered, and the size limit can change between frames.
"""

from collections.abc import Buffer
from struct import Struct
from typing import Any, Final, NamedTuple

from casty.base._protocol import FRAME_BYTES_MAX, TYPE_NAMES
from casty.errors import MessageTooLargeError, ProtocolError

_HEAD: Final = Struct("!BH")
_LENGTH: Final = Struct("!I")
_OVERHEAD: Final = 7
"""Bytes used by a frame's type and its two length fields."""
_NAME_BYTES_MAX: Final = 0xFFFF
_FORMAT_BYTES_MAX: Final = 0xFFFF_FFFF
"""The largest size that the 32-bit payload length field can represent."""

TOO_LARGE_ADVICE: Final = "raise max_frame_size on every node, or split the data"


class Frame(NamedTuple):
    """A protocol frame. Its type, which is not validated here, determines what the name and payload mean."""

    type: int
    name: str
    payload: bytes


def encode_frame(type: int, name: str, payload: bytes, frame_bytes_max: int = _FORMAT_BYTES_MAX) -> bytes:
    """Encode one frame (FRAME-1). Raise `MessageTooLargeError` if the frame or its name is too long."""
    name_bytes = name.encode()
    name_length = len(name_bytes)
    length = len(payload)
    size = _OVERHEAD + name_length + length
    if name_length > _NAME_BYTES_MAX:
        raise MessageTooLargeError(
            f"the frame name is {name_length:,} bytes long; the limit is {_NAME_BYTES_MAX:,}"
        )
    if size > frame_bytes_max:
        kind = TYPE_NAMES.get(type, f"type {type}")
        raise MessageTooLargeError(
            f"cannot send this {kind} frame of {size:,} bytes; the limit is {frame_bytes_max:,}: "
            f"{TOO_LARGE_ADVICE}"
        )
    return _HEAD.pack(type, name_length) + name_bytes + _LENGTH.pack(length) + payload


class FrameDecoder:
    """An incremental parser that splits a byte stream into frames.

    `frame_bytes_max` limits the whole frame, including its header and name, and may be changed between calls.
    Memory is allocated only for bytes actually received, never for a declared length. After an error, the
    decoder discards further input and keeps raising that error.
    """

    __slots__ = ("_buffer", "_error", "_needed", "_start", "frame_bytes_max", "has_more")

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        # Normally the bytes object from the last read, so that only payloads are copied. A frame that spans
        # reads switches this to a bytearray, which grows cheaply even with many small reads.
        self._buffer: bytes | bytearray = b""
        self._start = 0  # where the next frame begins in the buffer; 0 in a bytearray
        # Don't parse again until this many bytes of the next frame have arrived. This exceeds the header
        # size only while we wait for the rest of a partial frame.
        self._needed = _HEAD.size
        self._error: ProtocolError | None = None
        self.has_more = False
        """Whether any bytes remained buffered when `next_frame` last returned a frame."""

    def receive_data(self, data: Buffer) -> None:
        """Buffer incoming bytes. They are not validated until `next_frame` is called."""
        if self._error is not None:
            return
        buffer = self._buffer
        if isinstance(buffer, bytearray):
            buffer += data
        elif self._start == len(buffer):
            self._buffer = data if type(data) is bytes else bytes(data)
            self._start = 0
        else:
            self._buffer = bytearray(memoryview(buffer)[self._start :])
            self._buffer += data
            self._start = 0

    def next_frame(self) -> Frame | None:
        """Return the next complete frame, or None if more data is needed.

        Raises `ProtocolError` for an invalid frame, and again on every later call.
        """
        buffer = self._buffer
        start = self._start
        size = len(buffer)
        if size - start < self._needed:
            if self._error is not None:
                raise self._error
            return None
        kind, name_length = _HEAD.unpack_from(buffer, start)
        name_end = start + 3 + name_length
        payload_start = name_end + 4
        if payload_start > size:
            self._wait_for(payload_start - start)
            return None
        end = payload_start + _LENGTH.unpack_from(buffer, name_end)[0]
        if end - start > self.frame_bytes_max:
            raise self._too_large(f"{end - start:,} bytes")
        try:
            name = buffer[start + 3 : name_end].decode() if name_length else ""
        except UnicodeDecodeError as error:
            raise self._bad_name(error) from None
        if end > size:
            self._wait_for(end - start)
            return None
        self.has_more = end < size
        if type(buffer) is bytearray:
            return self._take_assembled(buffer, name, payload_start, end)
        self._start = end
        frame: Frame = _new(Frame, (kind, name, buffer[payload_start:end]))
        return frame

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes received but not yet returned in a frame."""
        return len(self._buffer) - self._start

    @property
    def next_type(self) -> int | None:
        """The type of the frame whose first bytes are buffered, or None if there is none."""
        return self._buffer[self._start] if self.buffered_bytes else None

    def receive_eof(self) -> str | None:
        """Describe the truncated frame at the end of the stream, or return None if the stream ended cleanly.

        Call this only after `next_frame` has returned None.
        """
        buffer = self._buffer[self._start : self._start + _HEAD.size + _NAME_BYTES_MAX + 4]
        arrived = self.buffered_bytes
        if arrived == 0:
            return None
        if arrived < _HEAD.size:
            return f"stream ended after {arrived} of at least {_OVERHEAD} bytes"
        payload_start = _OVERHEAD + int.from_bytes(buffer[1:3])
        if arrived < payload_start:
            return f"stream ended after {arrived:,} of at least {payload_start:,} bytes"
        size = payload_start + int.from_bytes(buffer[payload_start - 4 : payload_start])
        return f"stream ended after {arrived:,} of {size:,} bytes"

    def _wait_for(self, needed: int) -> None:
        """Defer parsing until `needed` bytes have arrived. Raise `ProtocolError` if that exceeds the limit."""
        if needed > self.frame_bytes_max:
            raise self._too_large(f"at least {needed:,} bytes")
        self._needed = needed

    def _take_assembled(self, buffer: bytearray, name: str, payload_start: int, end: int) -> Frame:
        """Extract a frame that spanned several reads, and move the remaining bytes to a new buffer."""
        with memoryview(buffer) as view:
            frame = Frame(view[0], name, bytes(view[payload_start:end]))
            self._buffer = bytes(view[end:])
        self._needed = _HEAD.size
        return frame

    def _too_large(self, size: str) -> ProtocolError:
        text = f"frame of {size}; the limit is {self.frame_bytes_max:,}"
        return self._fail("FRAME_TOO_LARGE", "FRAME-4", text)

    def _bad_name(self, error: UnicodeDecodeError) -> ProtocolError:
        text = f"frame name {bytes(error.object[:64])!r} is not UTF-8 at byte {error.start}"
        return self._fail("BAD_NAME", "FRAME-3", text)

    def _fail(self, code: str, rule: str, text: str) -> ProtocolError:
        self._error = ProtocolError(code, rule, text)
        self._buffer = b""
        self._start = 0
        return self._error


# Costs half as much as `Frame(…)`.
_new: Final[Any] = tuple.__new__  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]
