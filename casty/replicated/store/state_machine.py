"""`Store`: the sorted map that every member replicates by applying batches of writes. Pure.

The leader runs messages and appends their writes to the log as a batch, so applying the log runs no user
code. Each batch names the revision of its predecessor, and a member applies it only if its store is at that
revision (spec REPLICA-2, REPLICA-3). `casty.replicated.store.keys` describes the key layout.

Writes must never be applied twice, or to a different state than the one the leader read. Because revisions
are never reused, this one check prevents both, even if the leader was out of date.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, count, repeat
from types import NoneType
from typing import Final, NamedTuple

from casty.base.sorted_map import OrderedMap, SortedMap, end_of
from casty.base.text import shown
from casty.raft.types import Index, Millis
from casty.raft_host.entries import MARK, unpack_batch
from casty.serialization.packing import PairSplitter, has_form, pack, pack_values
from casty.wire import store_formats

REVISION_BYTES: Final = 16
TIME_BYTES: Final = 8

WRITE_BYTES: Final = 11
"""The maximum msgpack overhead for one key-value pair or one range."""

CHUNK_BYTES: Final = 1 << 20
"""The approximate amount of data that a snapshot copies at a time."""

_LOAD_BYTES: Final = 256 << 10
"""The approximate amount of a snapshot that is added to the map at a time."""

BOOKKEEPING_BYTES: Final = 1024
"""The space that a batch reserves for its header and one session record."""


def revisions(first_index: Index) -> Iterator[bytes]:
    """Return the sequence of revisions for the leader whose term starts at `first_index` (spec REPLICA-4).

    That log entry is committed before the first revision is used, so no other leader can issue the same
    revisions. Log indexes also keep increasing after a backup is restored.
    """
    return map(int.to_bytes, count((first_index << 64) + 1), repeat(REVISION_BYTES))


class Writes:
    """The changes made by a transaction or a batch. Range deletions are applied before key writes."""

    __slots__ = ("keys", "ranges")

    def __init__(self) -> None:
        self.ranges: list[tuple[bytes, bytes]] = []
        """The half-open key ranges to delete, as `(start, stop)`."""
        self.keys: dict[bytes, bytes | None] = {}
        """The new values; None deletes a key."""

    def __bool__(self) -> bool:
        return bool(self.keys or self.ranges)

    def delete_prefix(self, prefix: bytes) -> None:
        """Delete all stored keys with this prefix. Pending writes in `keys` are not affected."""
        self.ranges.append((prefix, end_of(prefix)))

    def extend(self, later: Writes) -> None:
        """Merge in the writes of `later`, which take precedence."""
        for start, stop in later.ranges:
            self.keys = {key: value for key, value in self.keys.items() if not start <= key < stop}
            if (start, stop) not in self.ranges:
                self.ranges.append((start, stop))
        self.keys |= later.keys

    def size(self) -> int:
        """Return an upper bound on the encoded size of the writes, in bytes."""
        size = 0
        for key, value in self.keys.items():
            size += len(key) + len(value or b"") + WRITE_BYTES
        for start, stop in self.ranges:
            size += len(start) + len(stop) + WRITE_BYTES
        return size

    def apply_to(self, data: OrderedMap) -> None:
        for start, stop in self.ranges:
            data.delete(start, stop)
        data.update(self.keys)


class Batch(NamedTuple):
    """The writes of one log entry, which the store applies atomically."""

    previous: bytes
    """The revision of the preceding batch, or empty for the first batch."""
    revision: bytes
    time: Millis
    writes: Writes

    def encode(self) -> bytes:
        return MARK + pack((self.previous, self.revision, self.time, self.writes.ranges, self.writes.keys))

    @classmethod
    def decode(cls, data: bytes) -> Batch:
        """Decode a batch, or raise ValueError if it is malformed (spec REPLICA-2)."""
        fields = unpack_batch(data)
        if has_form(fields, _BATCH):
            previous, revision, time, ranges, keys = fields
            has_revisions = len(previous) in (0, REVISION_BYTES) and len(revision) == REVISION_BYTES
            if has_revisions and 0 <= time < 1 << 63 and all(map(_is_range, ranges)) and _are_keys(keys):
                writes = Writes()
                writes.ranges += map(tuple[bytes, bytes], ranges)
                writes.keys = keys
                return cls(previous, revision, time, writes)
        raise ValueError(f"the batch is {shown(fields)}; expected two revisions, a time, ranges and keys")


_BATCH: Final = [(bytes, bytes, int, list, dict)]
_RANGE: Final = [(bytes, bytes)]


def _is_range(value: object) -> bool:
    return has_form(value, _RANGE) and value[0] < value[1]


def _are_keys(keys: dict[object, object]) -> bool:
    has_values = {bytes, NoneType}.issuperset(map(type, keys.values()))
    return has_values and {bytes}.issuperset(map(type, keys)) and b"" not in keys


class StoreTooLargeError(Exception):
    """A snapshot needs more memory than `Store.load` was allowed to use."""


class FlushProgress(NamedTuple):
    """The state of a snapshot that will free a store's memory."""

    freed_share: float
    """The fraction of the memory for changes that the snapshot will free."""
    done: float
    """The estimated fraction of the work that is complete, including the move to the new file."""


class Store:
    """The applied state of all replicated actors, sessions and leases."""

    def __init__(self) -> None:
        self.data: OrderedMap = SortedMap()
        """The current map. Any snapshot may replace and release it, so only a copy can be kept for later."""
        self.flush_progress: Callable[[], FlushProgress | None] = lambda: None
        """Returns the state of the snapshot that the pager is saving, or None if there is none."""
        self.on_move: list[Callable[[], None]] = []
        """Callbacks for when `data` has been replaced by a map with the same contents."""
        self.revision: bytes = b""
        """The revision of the last applied batch, or empty if there is none."""
        self.time = Millis(0)
        """The latest time of any applied batch (spec REQUEST-3)."""
        self._subscribers: list[Callable[[Writes | None], None]] = []

    def subscribe(self, changed: Callable[[Writes | None], None]) -> None:
        """Register a callback that receives each applied batch's writes, or None when a snapshot is loaded."""
        self._subscribers.append(changed)

    def apply(self, data: bytes, decoded: Batch | None = None) -> bool:
        """Apply a batch if it was built on the store's current revision. Return whether it was applied.

        Raise UnusableStorageError, and change nothing, if the batch activates an unsupported format.
        """
        batch = decoded or Batch.decode(data)
        if batch.previous != self.revision:
            return False
        if store_formats.KEY in batch.writes.keys:
            store_formats.require_supported(store_formats.decode(batch.writes.keys[store_formats.KEY]))
        batch.writes.apply_to(self.data)
        self.revision = batch.revision
        self.time = max(self.time, batch.time)
        for changed in self._subscribers:
            changed(batch.writes)
        return True

    def snapshot(self) -> Iterator[bytes] | None:
        """Return a snapshot as a stream of chunks, or None if no batch was applied yet (spec REPLICA-5)."""
        if not self.revision:
            return None
        return chain([self.head()], _chunks(self.data.uncached().copy()))

    def head(self) -> bytes:
        """Encode the revision and the time, with which a snapshot begins."""
        return pack_values([self.revision, self.time.to_bytes(TIME_BYTES)])

    def move(self, data: OrderedMap) -> None:
        """Switch to another map that has the same contents."""
        self.data.release()
        self.data = data
        for moved in self.on_move:
            moved()

    def load(self, chunks: Iterator[bytes], bytes_max: int | None = None) -> Callable[[], None]:
        """Parse a snapshot and return a function that installs it.

        Raise ValueError if it is malformed, and StoreTooLargeError once it takes `bytes_max` bytes of memory.
        """
        data = SortedMap()
        parser = StateParser(_LOAD_BYTES)
        for group in parser.parse(chunks):
            data.extend(group.keys, group.values)
            if bytes_max is not None and data.size >= bytes_max:
                raise StoreTooLargeError
        return partial(self.replace, data, parser.revision, parser.time)

    def replace(self, data: OrderedMap, revision: bytes, time: Millis) -> None:
        """Install the state of a snapshot."""
        self.data.release()
        self.data = data
        self.revision = revision
        self.time = time
        for changed in self._subscribers:
            changed(None)


def _chunks(data: OrderedMap) -> Iterator[bytes]:
    """Yield the encoded map one leaf at a time. Large leaves are split into pairs to limit memory use."""
    for keys, values in data.parts():
        pairs = zip(keys, values, strict=True)
        if sum(map(len, values)) <= CHUNK_BYTES:
            yield pack_values(list(chain.from_iterable(pairs)))
        else:
            yield from (pack_values(list(pair)) for pair in pairs)
    data.release()


class Group(NamedTuple):
    """One or more consecutive keys of a state, with their values and the bytes that encode both."""

    keys: list[bytes]
    values: list[bytes]
    data: bytes


class StateParser:
    """Parses the store's state in an untrusted snapshot as its chunks arrive (spec REPLICA-5).

    Items are returned in groups of about `group_bytes` bytes. The methods raise ValueError if the state is
    malformed.
    """

    def __init__(self, group_bytes: int) -> None:
        self.head = b""
        """The encoded revision and time with which the state begins, or empty until both have arrived."""
        self.revision = b""
        self.time = Millis(0)
        self._splitter = PairSplitter(group_bytes)
        self._last_key = b""

    def parse(self, chunks: Iterable[bytes]) -> Iterator[Group]:
        """Yield all groups of a whole state."""
        for chunk in chunks:
            yield from self.feed(chunk)
        yield from self.finish()

    def feed(self, chunk: bytes) -> list[Group]:
        """Return the groups that end in the state's next chunk."""
        try:
            return self._checked(self._splitter.feed(chunk))
        except ValueError as error:
            raise _corrupt(error) from None

    def finish(self) -> list[Group]:
        """Check that the state is complete, and return its last group, if there is one."""
        try:
            return self._checked(self._splitter.finish())
        except ValueError as error:
            raise _corrupt(error) from None

    def _checked(self, split: list[tuple[list[bytes], bytes]]) -> list[Group]:
        groups: list[Group] = []
        for items, data in split:
            if not self.head:
                self._read_head(items, data)
                continue
            keys = items[::2]
            if not all(map(bytes.__lt__, [self._last_key, *keys], keys, strict=False)):
                raise ValueError("its keys are not sorted")
            self._last_key = keys[-1]
            groups.append(Group(keys, items[1::2], data))
        return groups

    def _read_head(self, items: list[bytes], data: bytes) -> None:
        revision, time = items
        if len(revision) != REVISION_BYTES or len(time) != TIME_BYTES:
            raise ValueError(
                f"it begins with {shown(revision)} and {shown(time)}; expected a revision and a time"
            )
        self.head = data
        self.revision = revision
        self.time = Millis(int.from_bytes(time))


def _corrupt(error: ValueError) -> ValueError:
    return ValueError(f"the store snapshot is corrupt: {error}")


def head_of(chunks: Iterator[bytes]) -> tuple[bytes, Millis]:
    """Read the revision and time from the start of a snapshot. Raise ValueError if it is malformed."""
    parser = StateParser(_LOAD_BYTES)
    for chunk in chunks:
        parser.feed(chunk)
        if parser.head:
            break
    else:
        parser.finish()
    return parser.revision, parser.time
