"""The log entries that an operator has decided to skip, because no member can read them. Pure.

All members get the same list. Each decides by the entry alone, not by whether it could read it, so all have the
same state afterwards.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from zlib import crc32

from casty.base.arguments import checked_texts
from casty.raft.types import Entry, EntryKind, Index

_NAME = re.compile(r"([1-9][0-9]{0,18}):([1-9][0-9]{0,18}):([0-9a-f]{8})", re.ASCII)


def name_of(index: Index, entry: Entry) -> str:
    """The unique name of an entry: index, term and CRC-32 of its data."""
    return f"{index}:{entry.term}:{crc32(entry.data):08x}"


def unreadable(index: Index, entry: Entry, why: str) -> str:
    """The error text for an entry that this node cannot decode, with advice."""
    name = name_of(index, entry)
    return (
        f"entry {index} cannot be decoded on this node: {why}. If others can read it, this member "
        "lacks a type, or has another version of it: correct that and start the node again. If no member can, "
        f"give every member skip_entries=[{name!r}] (casty node: --skip-entries {name}) and start them again"
    )


def failed_here(index: Index, entry: Entry, why: str) -> str:
    """The error text for an entry whose `apply` has met an error of this computer, with advice."""
    name = name_of(index, entry)
    return (
        f"entry {index} cannot be applied on this node: {why}. Correct that and start the node again. If the "
        f"command stops every member, give every member skip_entries=[{name!r}] "
        f"(casty node: --skip-entries {name})"
    )


def checked_name(text: str) -> str:
    """The same text. Raises ValueError if it is no valid name of an entry."""
    if _NAME.fullmatch(text) is None:
        msg = f"an entry to skip is named INDEX:TERM:CHECKSUM, such as 4711:3:9a0b1c2d, not {text!r:.80}"
        raise ValueError(msg)
    return text


class Skips:
    """The entries to skip. Raises ValueError for an invalid name, and for two names with the same index."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._names: dict[Index, str] = {}
        for name in map(checked_name, checked_texts("skip_entries", names, "names")):
            index = Index(int(name.partition(":")[0]))
            if (other := self._names.setdefault(index, name)) != name:
                msg = f"skip_entries names two entries of one index: {other} and {name}"
                raise ValueError(msg)

    def names(self, index: Index) -> bool:
        """Whether an entry of this index is to be skipped."""
        return index in self._names

    def check(self, index: Index, entry: Entry) -> None:
        """Raises ValueError if the name for this index is that of another entry."""
        name = self._names[index]
        here = name_of(index, entry)
        if entry.kind is not EntryKind.COMMAND or name != here:
            what = here if entry.kind is EntryKind.COMMAND else f"not a command but a {entry.kind} entry"
            msg = f"skip_entries names {name}, but entry {index} is {what} on this node; nothing was skipped"
            raise ValueError(msg)

    def up_to(self, index: Index) -> list[str]:
        """The names with this index or a lower one."""
        return [name for at, name in self._names.items() if at <= index]
