"""`PendingState`: the store as it will be when all batches of this leader are applied (spec REPLICA-8).
Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import ClassVar, Final

from casty.base.sorted_map import SortedMap
from casty.raft.types import Index, Millis
from casty.replicated.store import change_index
from casty.replicated.store.keys import ACTORS, IDEMPOTENCY, JOBS, OUTBOX, ROWS, TIMERS
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import WRITE_BYTES, Batch, Store, Writes

_OF_USERS: Final = frozenset(ACTORS + ROWS + TIMERS + OUTBOX + JOBS + IDEMPOTENCY)
"""The first bytes of the keys that hold users' data. The others are Casty's own bookkeeping."""


class View:
    """What a transaction reads. This base class serves for queries."""

    __slots__ = ("began", "commit_index", "data", "now")

    is_read_only: ClassVar[bool] = True

    def __init__(self, data: SortedMap, now: Millis) -> None:
        self.data = data
        self.now = now
        self.commit_index = Index(0)
        self.began = Millis(0)
        """When the leader has begun to run transactions."""

    def new_revision(self) -> bytes:
        """Return the next stamp. Only a writable view has any."""
        raise RuntimeError("a read-only view cannot issue a stamp; check `is_read_only` first")


class PendingState(View):
    """A copy of the store, and the writes that are in no batch yet."""

    __slots__ = ("_previous", "_writes", "indexed", "pauses", "revisions", "size")

    is_read_only = False

    def __init__(self, store: Store, revisions: Iterator[bytes]) -> None:
        super().__init__(store.data.copy(), store.time)
        self.revisions = revisions
        self.size = 0
        """The most bytes that the next batch takes."""
        self.indexed = change_index.names_in(store.data)
        """The names that have a feed of changes."""
        self.pauses = Pauses.of(store.data)
        self._previous = store.revision
        self._writes = Writes()

    def advance(self, now: Millis, commit_index: Index) -> None:
        """Sets the present for the next transactions. It never goes back."""
        self.now = max(self.now, now)
        self.began = self.began or self.now
        self.commit_index = commit_index

    def read_pauses(self) -> None:
        """Call it after a write has changed them."""
        self.pauses = Pauses.of(self.data)

    def new_revision(self) -> bytes:
        return next(self.revisions)

    def complete(self, writes: Writes) -> int:
        """Adds what the feeds of changes need to the writes of a transaction. Returns their size."""
        if self.indexed:
            change_index.add_changes(self.data, self.indexed, writes, self.now, self.revisions)
        return writes.size()

    def reserve(self, size: int) -> None:
        """Counts bytes that will be written before the batch ends."""
        self.size += size

    def add(self, writes: Writes, size: int) -> None:
        """Takes the writes of one transaction. `size` is `writes.size()`."""
        for start, stop in writes.ranges:
            self._delete_range(start, stop)
        self.data.update(writes.keys)
        self._writes.keys |= writes.keys
        self.size += size

    def set(self, key: bytes, value: bytes | None) -> None:
        """Writes one key; None deletes it."""
        self.data.set(key, value)
        self._writes.keys[key] = value
        self.size += len(key) + len(value or b"") + WRITE_BYTES

    def delete_range(self, start: bytes, stop: bytes) -> None:
        self._delete_range(start, stop)
        self.size += len(start) + len(stop) + WRITE_BYTES

    def _delete_range(self, start: bytes, stop: bytes) -> None:
        """A batch deletes its ranges first, so the keys that it has written there must leave it."""
        written = self._writes.keys
        inside = [key for key, _ in islice(self.data.items(start, stop), len(written) + 1)]
        if not inside:
            return
        if len(inside) > len(written):  # the range may have millions of keys
            inside = [key for key in written if start <= key < stop]
        for key in inside:
            written.pop(key, None)
        self.data.delete(start, stop)
        self._writes.ranges.append((start, stop))

    def take_batch(self) -> Batch:
        """All writes since the last call."""
        batch = Batch(self._previous, self.new_revision(), self.now, self._writes)
        self._previous = batch.revision
        self._writes = Writes()
        self.size = 0
        return batch

    def adds_more_than(self, writes: Writes, limit: int, key_bytes: int = 0) -> bool:
        """Whether these writes add more bytes to the users' data than `limit`, which may be negative.

        Each key counts `key_bytes` more than it has.
        """

        def size_of(key: bytes, value: bytes | None) -> int:
            return 0 if value is None else len(key) + len(value) + key_bytes

        added = 0
        for key, value in writes.keys.items():
            if key[0] in _OF_USERS:
                is_deleted = any(start <= key < stop for start, stop in writes.ranges)
                added += size_of(key, value) - (0 if is_deleted else size_of(key, self.data.get(key)))
        for start, stop in writes.ranges:
            for key, value in self.data.items(start, stop) if start[0] in _OF_USERS else ():
                if added <= limit:  # the range may have millions of keys
                    return False
                added -= size_of(key, value)
        return added > limit
