"""`Store`: one sorted map on every member. Only batches change it, and it runs no code of the user. Pure.

How it works. The leader runs messages, and appends their writes as a batch. A batch names the stamp of the
batch before it. A member applies it only if that is the stamp of its store (spec REPLICA-2, REPLICA-3).
`casty.replicated.store.keys` says what the keys mean.

What must never happen: writes take effect on another state than the one that the leader has read, or twice. The
one condition prevents both, whatever the leader believed, because no stamp is used twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, count, repeat
from types import NoneType
from typing import Any, Final, NamedTuple

from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.log.entries import MARK
from casty.raft.types import Index, Millis
from casty.values.packing import broken_rule, has_form, pack, pack_values, read_values, unpack

REVISION_BYTES: Final = 16
TIME_BYTES: Final = 8

WRITE_BYTES: Final = 11
"""The most that msgpack adds to a key and its value, or to a range."""

CHUNK_BYTES: Final = 1 << 20
"""A snapshot copies about so much of the store at a time."""

BOOKKEEPING_BYTES: Final = 1024
"""What a batch needs besides one transaction and its reply: its head, and the record of a session."""


def revisions(first_index: Index) -> Iterator[bytes]:
    """All stamps of the leader whose term begins with this entry (spec REPLICA-4).

    The entry is committed before the first stamp is used, so no other leader has the same ones. Indexes also
    rise through a restore.
    """
    return map(int.to_bytes, count((first_index << 64) + 1), repeat(REVISION_BYTES))


class Writes:
    """The changes of a transaction or of a batch. The ranges are deleted first."""

    __slots__ = ("keys", "ranges")

    def __init__(self) -> None:
        self.ranges: list[tuple[bytes, bytes]] = []
        """Each includes its start and excludes its stop."""
        self.keys: dict[bytes, bytes | None] = {}
        """The new values; None deletes a key."""

    def __bool__(self) -> bool:
        return bool(self.keys or self.ranges)

    def delete_prefix(self, prefix: bytes) -> None:
        """Deletes the stored keys with this prefix. Those in `keys` stay."""
        self.ranges.append((prefix, end_of(prefix)))

    def extend(self, later: Writes) -> None:
        """Adds writes that come after these."""
        for start, stop in later.ranges:
            self.keys = {key: value for key, value in self.keys.items() if not start <= key < stop}
            if (start, stop) not in self.ranges:
                self.ranges.append((start, stop))
        self.keys |= later.keys

    def size(self) -> int:
        """The most bytes that they take in a batch."""
        size = 0
        for key, value in self.keys.items():
            size += len(key) + len(value or b"") + WRITE_BYTES
        for start, stop in self.ranges:
            size += len(start) + len(stop) + WRITE_BYTES
        return size

    def apply_to(self, data: SortedMap) -> None:
        for start, stop in self.ranges:
            data.delete(start, stop)
        data.update(self.keys)


class Batch(NamedTuple):
    """One command for the store."""

    previous: bytes
    """The stamp of the batch before it; empty for the first one."""
    revision: bytes
    time: Millis
    writes: Writes

    def encode(self) -> bytes:
        return MARK + pack((self.previous, self.revision, self.time, self.writes.ranges, self.writes.keys))

    @classmethod
    def decode(cls, data: bytes) -> Batch:
        """Raises ValueError if the data has another form (spec REPLICA-2)."""
        try:
            fields = unpack(data[len(MARK) :])
        except Exception as error:
            raise ValueError(f"the batch is no msgpack value: {broken_rule(error)[1]}") from None
        if has_form(fields, _BATCH):
            previous, revision, time, ranges, keys = fields
            has_revisions = len(previous) in (0, REVISION_BYTES) and len(revision) == REVISION_BYTES
            if has_revisions and 0 <= time < 1 << 63 and all(map(_is_range, ranges)) and _are_keys(keys):
                writes = Writes()
                writes.ranges += map(tuple[bytes, bytes], ranges)
                writes.keys = keys
                return cls(previous, revision, time, writes)
        raise ValueError(f"the batch is {shown(fields)}; expected two stamps, a time, ranges and keys")


_BATCH: Final = [(bytes, bytes, int, list, dict)]
_RANGE: Final = [(bytes, bytes)]


def _is_range(value: object) -> bool:
    return has_form(value, _RANGE) and value[0] < value[1]


def _are_keys(keys: dict[object, object]) -> bool:
    has_values = {bytes, NoneType}.issuperset(map(type, keys.values()))
    return has_values and {bytes}.issuperset(map(type, keys)) and b"" not in keys


class Store:
    """The applied state of all replicated actors, sessions and leases."""

    def __init__(self) -> None:
        self.data = SortedMap()
        self.revision: bytes = b""
        """That of the last batch that has taken effect; empty if there was none."""
        self.time = Millis(0)
        """The highest time of those batches (spec REQUEST-3)."""
        self._subscribers: list[Callable[[Writes | None], None]] = []

    def subscribe(self, changed: Callable[[Writes | None], None]) -> None:
        """Calls the function after each batch with its writes, and after each restored snapshot with None."""
        self._subscribers.append(changed)

    def apply(self, data: bytes, decoded: Batch | None = None) -> bool:
        """See `BatchStore`."""
        batch = decoded or Batch.decode(data)
        if batch.previous != self.revision:
            return False
        batch.writes.apply_to(self.data)
        self.revision = batch.revision
        self.time = max(self.time, batch.time)
        for changed in self._subscribers:
            changed(batch.writes)
        return True

    def snapshot(self) -> Iterator[bytes] | None:
        """See `BatchStore`, and spec REPLICA-5."""
        if not self.revision:
            return None
        head = pack_values([self.revision, self.time.to_bytes(TIME_BYTES)])
        return chain([head], _chunks(self.data.copy()))

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """See `BatchStore`."""
        data, head, last = SortedMap(), list[bytes](), b""
        for items in _pairs(chunks):
            if not head:
                head, items = items[:2], items[2:]
            keys = [last, *items[::2]]
            if not all(map(bytes.__lt__, keys, keys[1:])):
                raise ValueError("the keys of the store are not in their order")
            data.extend(keys[1:], items[1::2])
            last = keys[-1]
        return partial(self._replace, data, *_checked_head(head))

    def _replace(self, data: SortedMap, revision: bytes, time: Millis) -> None:
        self.data = data
        self.revision = revision
        self.time = time
        for changed in self._subscribers:
            changed(None)


def _chunks(data: SortedMap) -> Iterator[bytes]:
    """The keys and values of a leaf at a time, or one by one if a copy of the leaf would take much memory."""
    for keys, values in data.parts():
        pairs = zip(keys, values, strict=True)
        if sum(map(len, values)) <= CHUNK_BYTES:
            yield pack_values(list(chain.from_iterable(pairs)))
        else:
            yield from (pack_values(list(pair)) for pair in pairs)


def head_of(chunks: Iterator[bytes]) -> tuple[bytes, Millis]:
    """The stamp and the time in a snapshot of a store. It reads only the first chunks. Raises ValueError."""
    return _checked_head(next((items[:2] for items in _pairs(chunks) if items), list[bytes]()))


def _checked_head(head: list[bytes]) -> tuple[bytes, Millis]:
    if head and list(map(len, head)) != [REVISION_BYTES, TIME_BYTES]:
        raise ValueError(f"the state of the store begins with {shown(head)}; expected a stamp and a time")
    revision, time = head or (b"", b"")
    return revision, Millis(int.from_bytes(time))


def _pairs(chunks: Iterator[bytes]) -> Iterator[list[bytes]]:
    """The bins in a stream, an even number at a time. Raises ValueError."""
    rest: list[Any] = []
    for values in read_values(chunks):
        if not {bytes}.issuperset(map(type, values)):
            raise ValueError("the state of the store holds another value than a bin")
        rest += values
        even = len(rest) - len(rest) % 2
        yield rest[:even]
        del rest[:even]
    if rest:
        raise ValueError("the state of the store ends with a key")
