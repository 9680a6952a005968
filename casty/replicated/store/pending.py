"""`PendingState`: the store as it will be once the leader's batches are applied (spec REPLICA-8). Pure."""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import ClassVar, Final

from casty.base.sorted_map import OrderedMap
from casty.raft.types import Index, Millis
from casty.replicated.store import change_index
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS, IDEMPOTENCY, INDEX_ENTRIES, JOBS, OUTBOX, PROGRESS, ROWS, TIMERS
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import WRITE_BYTES, Batch, Store, Writes
from casty.wire import store_formats

_OF_USERS: Final = frozenset(ACTORS + ROWS + TIMERS + OUTBOX + JOBS + PROGRESS + IDEMPOTENCY + INDEX_ENTRIES)
"""The first bytes of the keys that hold users' data. The others are Casty's own bookkeeping."""


class View:
    """The data and the time that a transaction sees. This base class is read-only, and is used for queries."""

    __slots__ = ("began", "commit_index", "data", "now")

    is_read_only: ClassVar[bool] = True

    def __init__(self, data: OrderedMap, now: Millis) -> None:
        self.data = data
        self.now = now
        self.commit_index = Index(0)
        self.began = Millis(0)
        """When the current leader started running transactions."""

    def refresh(self, data: OrderedMap, now: Millis) -> None:
        """Switch to a newer state, so that a long scan does not keep an old snapshot file open."""
        self.data = data
        self.now = now

    def new_revision(self) -> bytes:
        """Allocate the next revision. Only a writable view can do so."""
        raise RuntimeError("a read-only view cannot issue a revision; check `is_read_only` first")


class PendingState(View):
    """The leader's working copy of the store, which also collects the writes for the next batch."""

    __slots__ = ("_in_flight", "_previous", "_store", "_writes", "indexed", "pauses", "revisions", "size")

    is_read_only = False

    def __init__(self, store: Store, revisions: Iterator[bytes]) -> None:
        super().__init__(store.data.copy(), store.time)
        self.revisions = revisions
        self.size = 0
        """An upper bound on the size of the next batch, in bytes."""
        self.indexed = change_index.names_in(store.data)
        """The actor types that have a change feed."""
        self.pauses = Pauses.of(store.data)
        self._previous = store.revision
        self._store = store
        self._in_flight = deque[Batch]()
        self._writes = Writes()

    def advance(self, now: Millis, commit_index: Index) -> None:
        """Set the time and commit index that the next transactions see. Time never goes backward."""
        self.now = max(self.now, now)
        self.began = self.began or self.now
        self.commit_index = commit_index

    def read_pauses(self) -> None:
        """Reload `pauses` after a write has paused or resumed an actor type."""
        self.pauses = Pauses.of(self.data)

    def new_revision(self) -> bytes:
        return next(self.revisions)

    def complete(self, writes: Writes) -> int:
        """Add change index updates to a transaction's writes, and return their total size in bytes."""
        if self.indexed:
            change_index.add_changes(self.data, self.indexed, writes, self.now, self.revisions)
        return writes.size()

    def reserve(self, size: int) -> None:
        """Reserve `size` bytes in the next batch for a later write."""
        self.size += size

    def add(self, writes: Writes, size: int) -> None:
        """Apply a transaction's writes and add them to the next batch. `size` must be `writes.size()`."""
        for start, stop in writes.ranges:
            self._delete_range(start, stop)
        self.data.update(writes.keys)
        self._writes.keys |= writes.keys
        self.size += size

    def set(self, key: bytes, value: bytes | None) -> None:
        """Set a key, or delete it if `value` is None."""
        self.data.set(key, value)
        self._writes.keys[key] = value
        self.size += len(key) + len(value or b"") + WRITE_BYTES

    def delete_range(self, start: bytes, stop: bytes) -> None:
        self._delete_range(start, stop)
        self.size += len(start) + len(stop) + WRITE_BYTES

    def _delete_range(self, start: bytes, stop: bytes) -> None:
        # A batch applies its range deletions first, so earlier writes to the range must be dropped from it.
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
        """Return the collected writes as a batch, and start a new one."""
        if store_formats.KEY in self._writes.keys:
            self._record_end_of_format_4()
        batch = Batch(self._previous, self.new_revision(), self.now, self._writes)
        self._previous = batch.revision
        self._forget_applied()
        self._in_flight.append(batch)
        self._writes = Writes()
        self.size = 0
        return batch

    def _record_end_of_format_4(self) -> None:
        """Let the batch that activates a format also say which records may lack the types of numbers."""
        store = self._store
        if store.revision and store_formats.active_in(store.data) == store_formats.INITIAL:
            self.set(store_keys.UNTYPED, store.revision)

    def follow_move(self) -> None:
        """Rebuild the same contents on top of the store's new map, and release the old one."""
        self.data.release()
        self.data = self._store.data.copy()
        self._forget_applied()
        for batch in self._in_flight:
            batch.writes.apply_to(self.data)
        self._writes.apply_to(self.data)

    def _forget_applied(self) -> None:
        while self._in_flight and self._in_flight[0].revision <= self._store.revision:
            self._in_flight.popleft()

    def adds_more_than(self, writes: Writes, limit: int, key_bytes: int = 0) -> bool:
        """Return whether `writes` would grow the user data by more than `limit` bytes.

        `limit` may be negative. `key_bytes` is the overhead to count for each key.
        """

        def size_of(key: bytes, value: bytes | None) -> int:
            return 0 if value is None else len(key) + len(value) + key_bytes

        added = 0
        for key, value in writes.keys.items():
            if key[0] in _OF_USERS:
                is_deleted = any(start <= key < stop for start, stop in writes.ranges)
                added += size_of(key, value)
                if not is_deleted:
                    added -= size_of(key, self.data.get(key))
        for start, stop in writes.ranges:
            if start[0] not in _OF_USERS:
                continue
            for key, value in self.data.items(start, stop):
                if added <= limit:  # the range may have millions of keys
                    return False
                added -= size_of(key, value)
        return added > limit
