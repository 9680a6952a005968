"""The header before a strict command, with its time, version and session (EXECUTE-1)."""

from typing import Final, NamedTuple

from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import pack, value_in

SESSIONS: Final = "$sessions"
"""The name that a member advertises to show that it reads headers (PEER-16)."""

_MARK: Final = b"\xc1"
_ARRAY_START: Final = len(_MARK) + 2


class Header(NamedTuple):
    """The items of a header. Those that its form lacks have their defaults."""

    time: int
    version: int
    session: bytes = b""
    sequence: int = 0
    first_unacked: int = 0
    key_millis: int = 0
    key: bytes = b""
    capacity: int = 0

    def encode(self) -> bytes:
        items = [*self[:3], self.capacity] if self.capacity else [*self[: 7 if self.session else 2]]
        array = pack(items)
        return _MARK + len(array).to_bytes(2) + array


def split_header(data: bytes) -> tuple[Header | None, bytes]:
    """Return the header and the value of a strict command. An invalid header stays part of the value."""
    if not data.startswith(_MARK):
        return None, data
    end = _ARRAY_START + int.from_bytes(data[1:_ARRAY_START])
    try:
        items = value_in(data[_ARRAY_START:end])
    except PackedError:
        return None, data
    match items:
        case [int(time), int(version)]:
            return Header(time, version), data[end:]
        case [int(time), int(version), bytes(session), int(capacity)] if session and capacity > 0:
            return Header(time, version, session, capacity=capacity), data[end:]
        case [int(time), int(version), bytes(session), int(sequence), int(first), int(millis), bytes(key)]:
            return Header(time, version, session, sequence, first, millis, key), data[end:]
        case _:
            return None, data
