"""`PagedMap`: an ordered map that reads from a snapshot, and keeps only the later changes in memory.

One bit for each key of the file says whether the key is hidden, because it was overwritten or deleted. A key is
therefore either among the changes or visible in the file, never both. There are no tombstones to skip, and
counting a range reads at most two blocks.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import ClassVar, Final

from casty.base.sorted_map import KEY_BYTES, OrderedMap, Part, SortedMap
from casty.replicated.store.blocks import Block, coalesce, cut
from casty.replicated.store.rank_set import RankSet
from casty.replicated.store.sorted_file import SortedFile

_FRAMING_BYTES: Final = 4
"""The bytes that msgpack adds to a short key and its value."""


class PagedMap(OrderedMap):
    """An `OrderedMap` on top of a `SortedFile`. Any access may block on the disk, or raise StorageError."""

    __slots__ = ("_hidden", "_hidden_bytes", "_holds_file", "changes", "file", "size")

    is_paged: ClassVar[bool] = True

    def __init__(
        self, file: SortedFile, changes: SortedMap, hidden: RankSet, *, holds_file: bool, hidden_bytes: int = 0
    ) -> None:
        self.file = file
        self.changes = changes
        self.size = changes.size
        self._hidden = hidden
        self._hidden_bytes = hidden_bytes
        self._holds_file = holds_file
        if holds_file:
            file.retain()

    @classmethod
    def of(cls, file: SortedFile) -> PagedMap:
        """Return a map with the contents of `file`, which stays open until the map is released."""
        return cls(file, SortedMap(), RankSet(file.key_count), holds_file=True)

    @property
    def index_bytes(self) -> int:
        return self.file.index.memory_bytes + self.file.key_count // 8

    @property
    def stored_bytes(self) -> int:
        return max(0, self._size_of_blocks(0, len(self.file.index.first_keys)) - self._hidden_bytes)

    def __bool__(self) -> bool:
        return bool(self.changes) or self._hidden.first_missing(0, self.file.key_count) is not None

    def copy(self) -> PagedMap:
        return PagedMap(
            self.file,
            self.changes.copy(),
            self._hidden.copy(),
            holds_file=True,
            hidden_bytes=self._hidden_bytes,
        )

    def uncached(self) -> PagedMap:
        return PagedMap(self.file.for_scan(), self.changes, self._hidden, holds_file=False)

    def draft(self, ranges: Iterable[tuple[bytes, bytes]]) -> PagedMap:
        return PagedMap(self.file, self.changes.draft(ranges), self._hidden.copy(), holds_file=False)

    def release(self) -> None:
        if self._holds_file:
            self._holds_file = False
            self.file.release()

    def get(self, key: bytes) -> bytes | None:
        value = self.changes.get(key)
        if value is not None:
            return value
        rank, _, value = self.file.find(key)
        if value is None or rank in self._hidden:
            return None
        return value

    def first(self, prefix: bytes, start: bytes = b"") -> bytes | None:
        changed = self.changes.first(prefix, start)
        file = self.file
        rank, key, _ = file.find(max(prefix, start))
        if key is None or not key.startswith(prefix):
            return changed
        visible = self._hidden.first_missing(rank, file.key_count)
        if visible is None:
            return changed
        if visible != rank:
            number = file.block_of(visible)
            key = file.part(number)[0][visible - file.index.ranks[number]]
        if key.startswith(prefix) and (changed is None or key < changed):
            return key
        return changed

    def key_at(self, start: bytes, offset: int) -> bytes:
        # Find the right block by bisection, instead of reading all those before it.
        first_keys = self.file.index.first_keys
        low = bisect_right(first_keys, start)
        number = bisect_right(first_keys, offset, low, key=partial(self.count_range, start))
        if number > low:
            offset -= self.count_range(start, first_keys[number - 1])
            start = first_keys[number - 1]
        for keys, _ in self.parts(start):
            if offset < len(keys):
                return keys[offset]
            offset -= len(keys)
        raise IndexError("the offset is beyond the last key")

    def count_range(self, start: bytes, stop: bytes) -> int:
        begin, end = self._ranks(start, stop)
        return self.changes.count_range(start, stop) + end - begin - self._hidden.count(begin, end)

    def parts(self, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False) -> Iterator[Part]:
        changed = self.changes.parts(start, stop, reverse=reverse)
        merged = _merge(self._stored_parts(start, stop, reverse=reverse), changed, reverse=reverse)
        yield next(merged, (list[bytes](), list[bytes]()))
        yield from merged

    def update(self, items: Mapping[bytes, bytes | None]) -> None:
        self.changes.update(items, self._hide)
        self.size = self.changes.size

    def delete(self, start: bytes, stop: bytes) -> None:
        begin, end = self._ranks(start, stop)
        self._hidden_bytes += self._visible_bytes(begin, end)
        self._hidden.add(begin, end)
        self.changes.delete(start, stop)
        self.size = self.changes.size

    def blocks(self) -> Iterator[Block]:
        """Yield the contents as blocks, decoding only those that changed. Any thread may do this on a copy."""
        next_change = self.changes.first(b"")
        for number, block in enumerate(self.file.blocks()):
            stop = self.file.first_key(number + 1)
            begin = self.file.index.ranks[number]
            changed: Iterable[Part] = ()
            if next_change is not None and (stop is None or next_change < stop):
                changed = self.changes.parts(next_change, stop)
                next_change = None if stop is None else self.changes.first(b"", stop)
            elif not self._hidden.count(begin, begin + block.key_count):
                yield block
                continue
            yield from cut(_merge([self._drop_hidden(begin, *block.decode())], changed))

    def _hide(self, key: bytes) -> None:
        rank, _, stored = self.file.find(key)
        if stored is not None and rank not in self._hidden:
            self._hidden.add(rank, rank + 1)
            self._hidden_bytes += len(key) + len(stored) + KEY_BYTES

    def _visible_bytes(self, begin: int, end: int) -> int:
        """Estimate the size of the visible items in a range of ranks, reading only its outermost blocks."""
        if begin >= end:
            return 0
        ranks = self.file.index.ranks
        first = self.file.block_of(begin)
        last = self.file.block_of(end - 1)
        if first == last:
            keys, values = self.file.part(first)
            inside = slice(begin - ranks[first], end - ranks[first])
            keys, values = self._drop_hidden(begin, keys[inside], values[inside])
            return sum(map(len, keys + values)) + KEY_BYTES * len(keys)
        low = ranks[first + 1]
        high = ranks[last]
        size = self._visible_bytes(begin, low) + self._visible_bytes(high, end)
        if low < high:
            visible = high - low - self._hidden.count(low, high)
            size += self._size_of_blocks(first + 1, last) * visible // (high - low)
        return size

    def _size_of_blocks(self, begin: int, end: int) -> int:
        index = self.file.index
        return index.decoded_bytes(begin, end) - _FRAMING_BYTES * (index.ranks[end] - index.ranks[begin])

    def _ranks(self, start: bytes, stop: bytes | None) -> tuple[int, int]:
        end = self.file.key_count if stop is None else self.file.find(stop)[0]
        return self.file.find(start)[0], end

    def _stored_parts(self, start: bytes, stop: bytes | None, *, reverse: bool) -> Iterator[Part]:
        """Yield the visible items of the file in a range, skipping blocks that are entirely hidden."""
        begin, end = self._ranks(start, stop)
        while (rank := self._hidden.first_missing(begin, end, reverse=reverse)) is not None:
            number = self.file.block_of(rank)
            base = self.file.index.ranks[number]
            keys, values = self.file.part(number)
            if reverse:
                end = max(begin, base)
                inside = slice(end - base, rank + 1 - base)
            else:
                begin = min(end, base + len(keys))
                inside = slice(rank - base, begin - base)
            yield self._drop_hidden(base + inside.start, keys[inside], values[inside])

    def _drop_hidden(self, begin: int, keys: list[bytes], values: list[bytes]) -> Part:
        """Remove the hidden items, in place, from consecutive items that start at rank `begin`."""
        for rank in self._hidden.descending(begin, begin + len(keys)):
            del keys[rank - begin], values[rank - begin]
        return keys, values


def _merge(first: Iterable[Part], second: Iterable[Part], *, reverse: bool = False) -> Iterator[Part]:
    """Merge two streams of parts that have no key in common into non-empty parts. Modifies the parts."""
    stream = (part for part in first if part[0])
    other_stream = (part for part in second if part[0])
    part = next(stream, None)
    other = next(other_stream, None)
    while part is not None and other is not None:
        other_ends_first = other[0][0] > part[0][0] if reverse else other[0][-1] < part[0][-1]
        if other_ends_first:
            part, other = other, part
            stream, other_stream = other_stream, stream
        _move_overlap(other, part, reverse=reverse)
        yield part
        part = next(stream, None)
    remaining = part or other
    if remaining is not None:
        yield remaining
    yield from stream
    yield from other_stream


def _move_overlap(source: Part, target: Part, *, reverse: bool) -> None:
    """Move into `target` the items of `source` that an iteration reaches before the end of `target`."""
    keys, values = target
    source_keys, source_values = source
    if reverse:
        overlap = slice(bisect_left(source_keys, keys[0]), None)
    else:
        overlap = slice(bisect_left(source_keys, keys[-1]))
    for key, value in zip(source_keys[overlap], source_values[overlap], strict=True):
        at = bisect_left(keys, key)
        keys.insert(at, key)
        values.insert(at, value)
    del source_keys[overlap], source_values[overlap]


def blocks_of(data: OrderedMap) -> Iterator[Block]:
    """Yield the contents of a map as the blocks of a new snapshot."""
    if isinstance(data, PagedMap):
        return coalesce(data.blocks())
    return cut(data.parts())
