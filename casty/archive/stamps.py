"""Reads the time and the version of the apply callback's commands from entries and backups (EXECUTE-8). Pure.

A command has both only if it has a header, which it gets once the log has had an `execute` or a version.
"""

from typing import Final, NamedTuple

from casty.raft.types import Entry, Index
from casty.raft_host.command_headers import split_header
from casty.raft_host.entries import has_header, value_of
from casty.serialization.packing import read_values

_SIZE_BYTES: Final = 8

SAVED_BYTES: Final = _SIZE_BYTES + 64
"""How much of a snapshot's callback state `saved_stamp` needs."""


class LogStamp(NamedTuple):
    """A time in Unix milliseconds, and a version of the apply callback. Both are 0 before the first header."""

    time: int = 0
    version: int = 0

    def followed_by(self, later: LogStamp) -> LogStamp:
        """Return the log's time and version after a command with the stamp `later`. Neither ever falls."""
        return LogStamp(max(self.time, later.time), max(self.version, later.version))


def stamp_of(entry: Entry) -> LogStamp | None:
    """Return the time and the version in an entry's header, or None if it has no readable header."""
    if not has_header(entry):
        return None
    try:
        header, _ = split_header(value_of(Index(0), entry)[1])
    except ValueError:
        return None
    return None if header is None else LogStamp(header.time, header.version)


def saved_stamp(start: bytes) -> LogStamp:
    """Return the log's time and version in a snapshot with sessions, given the start of its callback state.

    Raises:
        ValueError: The sessions are malformed.
    """
    size = int.from_bytes(start[:_SIZE_BYTES])
    match next(read_values([start[_SIZE_BYTES:SAVED_BYTES][:size]])):
        case [[int(time), int(version), *_], *_]:
            return LogStamp(time, version)
        case _:
            raise ValueError("the sessions do not begin with a time and a version")
