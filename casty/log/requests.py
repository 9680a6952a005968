"""The bytes of a command in the log, and of a snapshot: a header may stand before the user's data (REQUEST-1).

    0xc1 │ length of the header, u32 │ header: a msgpack array │ the user's data

No msgpack value begins with 0xc1, so data without a header is one msgpack value as before.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeGuard

from casty.raft.types import Index, Millis
from casty.values.packing import broken_rule, is_array, pack, unpack

MARK: Final = 0xC1
"""The first byte of data that has a header."""

SESSIONS: Final = "$sessions"
"""The name by which a request opens a session. It stands where others have the name of a state machine."""

RESULTS: Final = "$results"
"""The name by which a leader lets the members compare their results."""

REPLICAS: Final = "$replicas"
"""The state machine of all replicated actors, and the actor that answers their queries."""

RECOVERED: Final = "$recovered"
"""The name under which a recovered log holds the commands of the old cluster (spec RESTORE-2)."""

HEADER_START: Final = 5
"""Where the header begins: after the mark and the length."""


class ClientRequest(NamedTuple):
    """One command of a client, as the leader appended it (thesis, Figure 6.1: ClientRequest)."""

    command: bytes
    """The user's value, encoded."""
    time: Millis = Millis(0)
    """Milliseconds since 1970 by the leader's clock when it appended the request; 0 before, and if it did not
    say."""
    machine: str = ""
    """The state machine that gets the command. The empty name is that of the apply callback."""
    session: int = 0
    """The client's session; 0 for a command without one, which takes effect each time it is appended."""
    serial: int = 0
    """Counts the requests of a session, from 1 on."""
    first_open: int = 0
    """The lowest serial whose response the client still waits for."""
    after: int = 0
    """The serial of the request that must be executed before this one; 0 if there is none."""

    def at(self, time: Millis) -> ClientRequest:
        """The request as the leader appends it at this time."""
        command, _, machine, session, serial, first_open, after = self
        return ClientRequest(command, time, machine, session, serial, first_open, after)


def encode_request(request: ClientRequest) -> bytes:
    """The data of the log entry. A request that has nothing but a command needs no header."""
    command, *header = request
    return header_of(pack(header)) + command if header != _EMPTY else command


def decode_request(data: bytes) -> ClientRequest:
    """The request in the data of a log entry. Raises ValueError for a header that is none of a request."""
    header, end = read_header(data)
    if header is None:
        return ClientRequest(data)
    if len(header) != _LENGTH or not isinstance(header[1], str) or not are_counts([header[0], *header[2:]]):
        expected = "time, machine, session, serial, first_open and after"
        msg = f"the header of the command is {header!r:.200}; expected {expected}"
        raise ValueError(msg)
    return ClientRequest(data[end:], *header)


def as_recovered(index: int, data: bytes) -> bytes:
    """The data of a command for a recovered log: with its index in the log that it was appended to."""
    if data.startswith(_RECOVERED_HEADER):
        return data
    return b"".join((_RECOVERED_HEADER, index.to_bytes(8), data))


def original(index: Index, data: bytes) -> tuple[Index, ClientRequest]:
    """The request in the data of an entry, and the index that state machines see. Raises ValueError."""
    request = decode_request(data)
    if request.machine != RECOVERED:
        return index, request
    return Index(int.from_bytes(request.command[:8])), decode_request(request.command[8:])


_EMPTY: Final = [0, "", 0, 0, 0, 0]
"""The header of a request that has nothing but a command."""

_LENGTH: Final = 6
"""The number of fields in the header of a command."""


def are_counts(values: list[object]) -> TypeGuard[list[int]]:
    """Whether all are integers from 0 to 2^63-1."""
    for value in values:  # noqa: SIM110 - a generator costs more than the rest of the decoding
        if type(value) is not int or not 0 <= value < 1 << 63:
            return False
    return True


def with_header(header: list[object], *data: bytes) -> bytes:
    """The data, joined, with a header before it."""
    return b"".join((header_of(pack(header)), *data))


def header_of(packed: bytes) -> bytes:
    """A header, from its packed array."""
    return b"\xc1" + len(packed).to_bytes(4) + packed


def read_header(data: bytes) -> tuple[list[Any] | None, int]:
    """The header, and where the user's data begins; None and 0 if there is no header.

    Raises ValueError for one that is invalid.
    """
    if not data or data[0] != MARK:
        return None, 0
    end = HEADER_START + int.from_bytes(data[1:HEADER_START])
    if end > len(data):
        msg = (
            f"the header has {end - HEADER_START:,} bytes, but only {max(0, len(data) - HEADER_START):,} follow"
        )
        raise ValueError(msg)
    try:
        header = unpack(data[HEADER_START:end])
    except Exception as error:
        msg = f"the header is no msgpack value: {broken_rule(error)[1]}"
        raise ValueError(msg) from None
    if not is_array(header):
        msg = f"the header is {header!r:.200}; expected an array"
        raise ValueError(msg)
    return header, end


_RECOVERED_HEADER: Final = encode_request(ClientRequest(b"", machine=RECOVERED))
