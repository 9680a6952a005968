"""Defines how secondary indexes are laid out as keys and values in the store (spec REPLICA-18). No I/O.

Key                                Value
b type 0 index                     the revision of the index's last change, and its `IndexState`
q type 0 index 0 + values 0 key    an entry: its encoded values and the key of its actor
q type 0 index 0 - key             a reverse entry: the encoded values of all entries of that actor

In these keys, `0` is a zero byte, `key` is the key of an actor, and the spaces are not stored. Reverse entries
let Casty delete an actor's entries without running the application's code.

An index holds the entries of exactly those actors whose store keys sort before the position in its state.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import OrderedMap
from casty.replicated.store.keys import ACTORS, INDEX_ENTRIES, INDEX_STATES
from casty.replicated.store.state_machine import REVISION_BYTES, Writes
from casty.serialization.packing import pack, unpack, unpack_small

NOT_STARTED: Final = ACTORS
COMPLETE: Final = b"\xff"
"""The positions of an index that covers no actor, and of one that covers all actors."""

END_OF_VALUES: Final = b"\0"
"""Separates an entry's values from its actor's key. It sorts before every encoded value."""

type ActorEntries = Mapping[bytes, bytes]
"""One actor's entries in one index. Maps the sortable encoding of each entry's values to its stored row."""


class IndexState(NamedTuple):
    """The stored state of an index: whether it is unique, and how far its build has progressed."""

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
        """Return whether the index's build has already processed the actor with this store key.

        From then on, every write to the actor must update the index.
        """
        return actor_key < self.position


class IndexKeys:
    """Builds the store keys of one secondary index, reads its entries, and computes the writes that change it.

    Attributes:
        state: The key of the index's `IndexState`.
        prefix: The prefix that `entries` and `reverse_entries` share.
        entries: The key prefix of its entries, which map indexed values to actors.
        reverse_entries: The key prefix of the records that list the indexed values of each actor.
    """

    __slots__ = ("actor_type", "entries", "name", "prefix", "reverse_entries", "state")

    def __init__(self, actor_type: str, name: str) -> None:
        self.actor_type = actor_type
        self.name = name
        self.state = INDEX_STATES + f"{actor_type}\0{name}".encode()
        self.prefix = INDEX_ENTRIES + f"{actor_type}\0{name}\0".encode()
        self.entries = self.prefix + b"+"
        self.reverse_entries = self.prefix + b"-"

    def __str__(self) -> str:
        return f"{self.actor_type}.{self.name}"

    def state_in(self, data: OrderedMap) -> IndexState | None:
        """Return the index's state, or None if the store does not have the index."""
        value = data.get(self.state)
        return None if value is None else IndexState.decode(value)

    def entry_prefix(self, values: bytes) -> bytes:
        """Return the key prefix of the entries with these encoded values. The actor's key follows it."""
        return self.entries + values + END_OF_VALUES

    def values_of(self, data: OrderedMap, key: str) -> list[bytes]:
        """Return the encoded values of each entry that the actor `key` has in this index, in index order."""
        return decode_reverse_entry(data.get(self.reverse_entries + key.encode()))

    def changes(
        self, read: Callable[[bytes], bytes | None], key: str, entries: ActorEntries
    ) -> dict[bytes, bytes | None]:
        """Return the writes that replace the entries of the actor `key` in this index with `entries`.

        `read` looks up a store key. The result maps each key that must change to its value, or None to delete
        it.
        """
        suffix = key.encode()
        changes: dict[bytes, bytes | None] = {}
        old_reverse_entry = read(self.reverse_entries + suffix)
        new_reverse_entry = pack(sorted(entries)) if entries else None
        if new_reverse_entry != old_reverse_entry:
            changes[self.reverse_entries + suffix] = new_reverse_entry
            for values in decode_reverse_entry(old_reverse_entry):
                if values not in entries:
                    changes[self.entry_prefix(values) + suffix] = None
        # Values that sort alike can still differ, as one instant does in two time zones, so compare every row.
        for values, row in entries.items():
            entry_key = self.entry_prefix(values) + suffix
            if read(entry_key) != row:
                changes[entry_key] = row
        return changes

    def drop_in(self, writes: Writes) -> None:
        """Add to `writes` the deletion of this index's state and of all its entries."""
        writes.keys[self.state] = None
        writes.delete_prefix(self.prefix)


def decode_reverse_entry(stored: bytes | None) -> list[bytes]:
    """Decode the record that lists which entries one actor has in an index.

    Args:
        stored: The actor's reverse entry, or None if the store has none for it.

    Returns:
        The sortable encoding of each entry's values, in index order.
    """
    return [] if stored is None else cast("list[bytes]", unpack(stored))


def stored_indexes(data: OrderedMap, actor_type: str | None = None) -> list[tuple[IndexKeys, IndexState]]:
    """Return the keys and the state of each index in a store, or only of the indexes of `actor_type`."""
    prefix = INDEX_STATES
    if actor_type is not None:
        prefix += f"{actor_type}\0".encode()
    return [
        (IndexKeys(*key[len(INDEX_STATES) :].decode().split("\0")), IndexState.decode(value))
        for key, value in data.with_prefix(prefix)
    ]
