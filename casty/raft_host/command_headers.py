"""The header that the leader puts before a strict command (spec EXECUTE-1). Pure.

    0xc1 │ size, u16 │ a msgpack array of that size

The array has one of three forms, which its length tells apart:

    [time, version]                                                      a command of `append_command`
    [time, version, session, capacity]                                   opens a session; no command follows
    [time, version, session, sequence, first_unacked, key_millis, key]   a command of `execute`

A restore removes the command after a header if the archived cluster skipped it. It then stays skipped.

Everything that decides whether a command runs is in its header. If a limit were a constant of each member
instead, a release that changed it would make the members differ.
"""

from typing import Any, Final, NamedTuple

from casty.raft.types import Entry, Index
from casty.raft_host.entries import MARK, value_of
from casty.serialization.packing import pack, unpack

SESSION_ID_BYTES: Final = 16
KEY_BYTES_MAX: Final = 255

_ARRAY_START: Final = len(MARK) + 2


class Header(NamedTuple):
    """The fields of a header. Those that its form lacks have their defaults."""

    time: int
    """The cluster's time, in milliseconds since 1970. It is never 0."""
    version: int
    """The lowest version of the members' apply callbacks, or 0 if the leader did not know them all."""
    session: bytes = b""
    sequence: int = 0
    """The command's number in its session, from 1."""
    first_unacked: int = 0
    """The lowest sequence number whose result the caller may still ask for."""
    key_millis: int = 0
    """The age at which idempotency keys expire."""
    key: bytes = b""
    """The idempotency key, or no bytes."""
    capacity: int = 0
    """The number of sessions that may remain once this one is open."""

    def pack(self) -> bytes:
        if self.capacity:
            fields = pack([self.time, self.version, self.session, self.capacity])
        else:
            fields = pack([*self[:7]] if self.session else [self.time, self.version])
        return MARK + len(fields).to_bytes(2) + fields


def split_header(data: bytes) -> tuple[Header | None, bytes]:
    """Return the header, if any, and the encoded value of a strict command, given the bytes after its prefix.

    Raises:
        ValueError: The header is malformed, or has a form that this release does not know.
    """
    if data[:1] != MARK:
        return None, data
    end = _ARRAY_START + int.from_bytes(data[1:_ARRAY_START])
    try:
        fields: Any = unpack(data[_ARRAY_START:end])
    except Exception:  # msgpack raises several unrelated types
        fields = None
    match fields:
        case [int(time), int(version)]:
            return Header(time, version), data[end:]
        case [int(time), int(version), bytes(session), int(sequence), int(first), int(key_millis), bytes(key)]:
            return Header(time, version, session, sequence, first, key_millis, key), data[end:]
        case [int(time), int(version), bytes(session), int(capacity)] if session and capacity > 0:
            return Header(time, version, session, capacity=capacity), b""
        case _:
            raise ValueError("its header has an unknown form, so a later release of Casty may have written it")


def without_value(entry: Entry) -> Entry:
    """Return an entry that has a readable header, without the command that follows the header."""
    _, value = split_header(value_of(Index(0), entry)[1])
    return entry._replace(data=entry.data[: len(entry.data) - len(value)])
