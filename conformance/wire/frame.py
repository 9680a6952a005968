"""Frames (FRAME-1), and the `FrameReader` that splits a stream into them (FRAME-2, FRAME-4)."""

import struct
from dataclasses import dataclass

from conformance._protocol import FRAME_BYTES_MAX, TYPE_NAMES

_TYPE_AND_NAME = struct.Struct(">BH")
_PAYLOAD_LENGTH = struct.Struct(">I")
_HEAD_BYTES = _TYPE_AND_NAME.size + _PAYLOAD_LENGTH.size
_COMPACT_BYTES = 1 << 16
"""The number of consumed bytes at which a reader compacts its buffer, to avoid a copy for every small frame."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One frame of the wire protocol, whose content may be invalid.

    Attributes:
        type: The frame type, from 0 to 255.
        name: The sender's node id or an actor's name, of up to 65,535 bytes.
        payload: The msgpack payload, of up to 2^32-1 bytes.
    """

    type: int
    name: bytes
    payload: bytes

    def encode(self) -> bytes:
        """Return the frame's bytes on the wire. Raise `ValueError` if a part is too large for its field."""
        try:
            head = _TYPE_AND_NAME.pack(self.type, len(self.name))
            return head + self.name + _PAYLOAD_LENGTH.pack(len(self.payload)) + self.payload
        except struct.error as error:
            sizes = f"type {self.type}, name of {len(self.name):,}, payload of {len(self.payload):,} bytes"
            raise ValueError(f"{sizes}; a frame holds a u8, and lengths of a u16 and a u32") from error

    @property
    def size(self) -> int:
        """The size of the whole frame in bytes, including its header. Size limits apply to this number."""
        return _HEAD_BYTES + len(self.name) + len(self.payload)

    @property
    def payload_start(self) -> int:
        """The offset of the payload in the frame."""
        return _HEAD_BYTES + len(self.name)

    @property
    def kind(self) -> str:
        """The specification's name of the type, such as ``VOTE_REQUEST``, or else ``type 200``."""
        return TYPE_NAMES.get(self.type, f"type {self.type}")


class FrameError(Exception):
    """A framing error after which the stream cannot be read.

    Attributes:
        offset: The position of the frame in the stream.
        description: The error's message without the rule, for reports that cite the rule separately.
    """

    def __init__(self, code: str, rule: str, offset: int, expected: str, got: str) -> None:
        problem = f"stream offset {offset}: expected {expected}, got {got}"
        super().__init__(f"{problem} ({code}, {rule})")
        self.description = f"{problem} ({code})"
        self.code = code
        self.rule = rule
        self.offset = offset
        self.expected = expected
        self.got = got


class FrameReader:
    """An incremental parser that splits a byte stream into frames.

    After a `FrameError`, every further call of `next_frame` raises it again.

    Attributes:
        limit: The maximum frame size in bytes. It may be changed between frames, for example after the hello.
        offset: The position of the next frame in the stream.
    """

    def __init__(self, limit: int = FRAME_BYTES_MAX) -> None:
        self.limit = limit
        self.offset = 0
        self._buffer = bytearray()
        self._start = 0
        self._error: FrameError | None = None

    def feed(self, data: bytes) -> None:
        """Append received bytes to the buffer."""
        if self._start >= _COMPACT_BYTES:
            del self._buffer[: self._start]
            self._start = 0
        self._buffer += data

    def next_frame(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes are needed.

        The name and payload are not validated; `message.decode` does that.

        Raises:
            FrameError: The frame exceeds `limit`. This is raised as soon as a length field shows it.
        """
        if self._error:
            raise self._error
        arrived = len(self._buffer) - self._start
        if arrived < _TYPE_AND_NAME.size:
            return None
        type, name_length = _TYPE_AND_NAME.unpack_from(self._buffer, self._start)
        name_end = _TYPE_AND_NAME.size + name_length
        self._check_size(_HEAD_BYTES + name_length, f"a name of {name_length:,} bytes")
        if arrived < name_end + _PAYLOAD_LENGTH.size:
            return None
        [payload_length] = _PAYLOAD_LENGTH.unpack_from(self._buffer, self._start + name_end)
        size = _HEAD_BYTES + name_length + payload_length
        self._check_size(size, f"a frame of {size:,} bytes")
        if arrived < size:
            return None
        whole = bytes(memoryview(self._buffer)[self._start : self._start + size])
        self._start += size
        self.offset += size
        return Frame(type, whole[_TYPE_AND_NAME.size : name_end], whole[name_end + _PAYLOAD_LENGTH.size :])

    @property
    def rest(self) -> bytes:
        """The buffered bytes that have not been returned as a frame."""
        return bytes(self._buffer[self._start :])

    def _check_size(self, size: int, got: str) -> None:
        if size > self.limit:
            expected = f"a frame of at most {self.limit:,} bytes"
            self._error = FrameError("FRAME_TOO_LARGE", "FRAME-4", self.offset, expected, got)
            raise self._error
