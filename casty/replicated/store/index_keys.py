"""The store keys and values of secondary indexes (spec REPLICA-6). Pure.

Key                                Value
b type 0 index                     the revision of the index's last change, and its `IndexState`
q type 0 index 0 + values 0 key    an entry: its encoded values and the key of its actor
q type 0 index 0 - key             the values of all entries of that actor, to delete them without user code

An index holds the entries of exactly those actors whose store keys sort before the position in its state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import OrderedMap
from casty.replicated.store.keys import ACTORS, INDEX_ENTRIES, INDEX_STATES
from casty.replicated.store.state_machine import REVISION_BYTES, Writes
from casty.values.packing import pack, unpack, unpack_small

NOT_STARTED: Final = ACTORS
COMPLETE: Final = b"\xff"
"""The positions of an index that covers no actor, and of one that covers all actors."""

END_OF_VALUES: Final = b"\0"
"""Separates an entry's values from its actor's key. It sorts before every encoded value."""

type ActorEntries = Mapping[bytes, bytes]
"""One actor's entries in one index. Maps the sortable encoding of each entry's values to its stored row."""


class IndexState(NamedTuple):
    """How far an index is built."""

    is_unique: bool
    position: bytes = NOT_STARTED
    """The store key at or after which the build continues, or `COMPLETE`."""
    stuck_at: str = ""
    """The address of the actor that the build cannot add, or "" if the build is not stuck."""
    reason: str = ""
    """Why the build is stuck. This never contains an indexed value."""

    @classmethod
    def decode(cls, value: bytes) -> IndexState:
        return cls(*cast("list[Any]", unpack_small(value[REVISION_BYTES:])))

    def encode(self, revision: bytes) -> bytes:
        return revision + pack(self)

    @property
    def is_complete(self) -> bool:
        return self.position == COMPLETE

    def covers(self, actor_key: bytes) -> bool:
        """Return whether writes must maintain the entries of the actor with this store key."""
        return actor_key < self.position


class IndexKeys:
    """Locates one index in the store."""

    __slots__ = ("actor_type", "entries", "listings", "name", "prefix", "state")

    def __init__(self, actor_type: str, name: str) -> None:
        self.actor_type = actor_type
        self.name = name
        self.state = INDEX_STATES + f"{actor_type}\0{name}".encode()
        self.prefix = INDEX_ENTRIES + f"{actor_type}\0{name}\0".encode()
        self.entries = self.prefix + b"+"
        self.listings = self.prefix + b"-"

    def __str__(self) -> str:
        return f"{self.actor_type}.{self.name}"

    def state_in(self, data: OrderedMap) -> IndexState | None:
        """Return the index's state, or None if the store does not have the index."""
        value = data.get(self.state)
        return None if value is None else IndexState.decode(value)

    def holders_of(self, values: bytes) -> bytes:
        """Return the prefix of the entries that have these encoded values. An actor's key completes it."""
        return self.entries + values + END_OF_VALUES

    def listed_for(self, data: OrderedMap, key: str) -> list[bytes]:
        """Return the encoded values of each stored entry of the actor `key`, in order."""
        return decode_listing(data.get(self.listings + key.encode()))

    def entries_of(self, data: OrderedMap, key: str) -> dict[bytes, bytes]:
        """Return the stored entries of the actor `key`, in the form of `ActorEntries`."""
        suffix = key.encode()
        listed = self.listed_for(data, key)
        return {values: data.get(self.holders_of(values) + suffix) or b"" for values in listed}

    def changes(
        self, read: Callable[[bytes], bytes | None], key: str, entries: ActorEntries
    ) -> dict[bytes, bytes | None]:
        """Return the writes that replace the stored entries of the actor `key` with `entries`."""
        suffix = key.encode()
        changes: dict[bytes, bytes | None] = {}
        old_listing = read(self.listings + suffix)
        new_listing = pack(sorted(entries)) if entries else None
        if new_listing != old_listing:
            changes[self.listings + suffix] = new_listing
            for values in decode_listing(old_listing):
                if values not in entries:
                    changes[self.holders_of(values) + suffix] = None
        # Values that sort alike can still differ, as one instant does in two time zones, so compare every row.
        for values, row in entries.items():
            entry_key = self.holders_of(values) + suffix
            if read(entry_key) != row:
                changes[entry_key] = row
        return changes

    def drop_in(self, writes: Writes) -> None:
        """Add the writes that delete the index."""
        writes.keys[self.state] = None
        writes.delete_prefix(self.prefix)


def decode_listing(listing: bytes | None) -> list[bytes]:
    """Return the encoded values in the stored list of one actor's entries."""
    return [] if listing is None else cast("list[bytes]", unpack(listing))


def stored_indexes(data: OrderedMap, actor_type: str | None = None) -> list[tuple[IndexKeys, IndexState]]:
    """Return the indexes in a store, either of one actor type or of all types."""
    prefix = INDEX_STATES
    if actor_type is not None:
        prefix += f"{actor_type}\0".encode()
    return [
        (IndexKeys(*key[len(INDEX_STATES) :].decode().split("\0")), IndexState.decode(value))
        for key, value in data.with_prefix(prefix)
    ]
