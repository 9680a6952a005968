"""`SortedFile` looks up keys in the store's state in a snapshot, through its index and a cache of blocks.

No byte is ever used, or copied into the next snapshot, before the checksum of its block has been verified.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NoReturn

from casty.base.read_timer import read_timer
from casty.base.sorted_map import Part
from casty.raft_host.apply.snapshot_format import CHUNK_BYTES, Read
from casty.replicated.store.block_cache import BlockCache
from casty.replicated.store.blocks import Block, BlockIndex, checksum_of

CACHE_BYTES = 32 << 20
"""The minimum memory for decoded blocks."""

CACHE_SHARE = 0.25
"""A member's block cache may grow to this fraction of `max_store_size`, in addition to that limit."""

SHRINK_BYTES: Final = 4 << 20
"""How much of the cache one call of `shrink_cache` frees."""

SCAN_CACHE_DIVISOR: Final = 32
"""The private cache of a scan is this many times smaller than `CACHE_BYTES`."""


def cache_bytes_for(max_store_size: int) -> int:
    """Return the capacity of the block cache of a member with the given memory limit, in bytes."""
    return max(CACHE_BYTES, int(CACHE_SHARE * max_store_size))


@dataclass(slots=True)
class Source:
    """The bytes of a state, which stay readable until their last user releases them."""

    read: Read
    fail: Callable[[str], NoReturn]
    """Reports damage, given its description, and raises."""
    close: Callable[[], object]
    users: int = 0
    damage: str | None = None
    """The first damage found. It may have interrupted a batch, so all later lookups fail too."""


class SortedFile:
    """An immutable, non-empty sequence of sorted items. Only `blocks` may be used from another thread."""

    __slots__ = ("_cache", "_source", "index", "key_count")

    def __init__(self, index: BlockIndex, source: Source, cache_bytes: int | None = None) -> None:
        if cache_bytes is None:
            cache_bytes = CACHE_BYTES
        self.index = index
        self.key_count = index.ranks[-1]
        self._source = source
        self._cache = BlockCache(cache_bytes, lambda number: index.decoded_bytes(number, number + 1))

    def for_scan(self) -> SortedFile:
        """Return a reader of the same file with a small cache of its own, so that it evicts no hot blocks."""
        return SortedFile(self.index, self._source, CACHE_BYTES // SCAN_CACHE_DIVISOR)

    def shrink_cache(self) -> bool:
        """Shrink the block cache by one step toward `CACHE_BYTES`. Return whether it needs further steps."""
        cache = self._cache
        # A single block may exceed the capacity, which must fall all the same.
        size = min(cache.used_bytes, cache.bytes_max)
        cache.resize(max(CACHE_BYTES, size - SHRINK_BYTES))
        return cache.bytes_max > CACHE_BYTES

    def retain(self) -> None:
        """Keep the file open until a matching call of `release`."""
        self._source.users += 1

    def release(self) -> None:
        self._source.users -= 1
        if not self._source.users:
            self._cache.clear()
            self._source.close()

    def find(self, key: bytes) -> tuple[int, bytes | None, bytes | None]:
        """Return the rank of the first key >= `key`, that key, and the value of `key` itself."""
        index = self.index
        number = bisect_right(index.first_keys, key) - 1
        if number >= 0:
            keys, values = self.part(number)
            at = bisect_left(keys, key)
            if at < len(keys):
                return index.ranks[number] + at, keys[at], values[at] if keys[at] == key else None
        return index.ranks[number + 1], self.first_key(number + 1), None

    def first_key(self, number: int) -> bytes | None:
        """Return the first key of a block, or None if the file ends before it."""
        keys = self.index.first_keys
        return keys[number] if number < len(keys) else None

    def block_of(self, rank: int) -> int:
        """Return the number of the block that contains the key with this rank."""
        return bisect_right(self.index.ranks, rank) - 1

    def part(self, number: int) -> Part:
        """Return the keys and values of a block. The caller must not modify them."""
        part = self._cache.get(number)
        if part is None or self._source.damage:
            return self._load(number)
        return part

    def _load(self, number: int) -> Part:
        part = self._verified(number, self._read(number, number + 1)).decode()
        self._cache.add(number, part)
        return part

    def blocks(self) -> Iterator[Block]:
        """Yield all blocks in order, using large reads and bypassing the cache."""
        offsets = self.index.offsets
        total = len(self.index.first_keys)
        begin = 0
        while begin < total:
            base = offsets[begin]
            end = min(bisect_left(offsets, base + CHUNK_BYTES), total)
            data = self._read(begin, end)
            for number in range(begin, end):
                yield self._verified(number, data[offsets[number] - base : offsets[number + 1] - base])
            begin = end

    def _read(self, begin: int, end: int) -> bytes:
        if self._source.damage:
            self._fail(self._source.damage)
        offsets = self.index.offsets
        try:
            with read_timer():
                return self._source.read(offsets[begin], offsets[end] - offsets[begin])
        except OSError as error:
            self._fail(f"cannot be read: {error}")

    def _fail(self, damage: str) -> NoReturn:
        self._source.damage = damage
        self._source.fail(damage)

    def _verified(self, number: int, data: bytes) -> Block:
        index = self.index
        checksum = checksum_of(data)
        if checksum != index.checksums[number]:
            self._fail(
                f"corrupt: the block at offset {index.offsets[number]} of the store's state has checksum "
                f"{checksum:08x}; expected {index.checksums[number]:08x}"
            )
        return Block(index.first_keys[number], index.ranks[number + 1] - index.ranks[number], data, checksum)
