"""The forms of a command in the log (spec REQUEST-1). Pure.

    a msgpack value                    a user's value, for the apply callback
    0xc1 │ a msgpack array             a batch, for the store
    0xc1 │ 0xc1 │ index, u64 │ value   a user's value that `casty recover` has taken from another log

No msgpack value begins with 0xc1, so the first bytes tell them apart.
"""

from __future__ import annotations

from typing import Final

from casty.errors import MessageTooLargeError
from casty.raft.types import Entry, EntryKind, Index

MARK: Final = b"\xc1"

COMMAND_OVERHEAD = 1024
"""Bytes that an AppendEntries request with one entry needs besides the command."""

_RECOVERED: Final = MARK + MARK
_VALUE_START: Final = len(_RECOVERED) + 8


def is_batch(entry: Entry) -> bool:
    """Whether the entry is a command for the store."""
    return entry.kind is EntryKind.COMMAND and entry.data[:1] == MARK and entry.data[:2] != _RECOVERED


def as_recovered(index: Index, entry: Entry) -> Entry:
    """The entry for a recovered log (spec RESTORE-2). `index` is its place in the old one."""
    if entry.kind is not EntryKind.COMMAND:  # the old members say nothing about the new cluster
        return Entry(entry.term, EntryKind.NOOP, b"")
    if entry.data[:1] == MARK:  # a batch needs no index, and a recovered value has one
        return entry
    return entry._replace(data=_RECOVERED + index.to_bytes(8) + entry.data)


def value_of(index: Index, entry: Entry) -> tuple[Index, bytes]:
    """The index that the apply callback sees, and the encoded value."""
    data = entry.data
    if data[:2] != _RECOVERED:
        return index, data
    return Index(int.from_bytes(data[len(_RECOVERED) : _VALUE_START])), data[_VALUE_START:]


def check_size(size: int, frame_max: int) -> None:
    """Raises MessageTooLargeError for a command of `size` bytes that would not fit a frame."""
    limit = frame_max - COMMAND_OVERHEAD
    if size > limit:
        raise MessageTooLargeError(f"the command has {size:,} bytes; the limit is {limit:,}")
