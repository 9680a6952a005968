"""`BlockCache`: a cache of decoded blocks that a pass over the whole store cannot flush. Pure.

Migrations, erasures and backfills read and write through the same maps as transactions, on followers too, so
the cache has to recognize them by itself. It uses the 2Q algorithm (Johnson and Shasha, VLDB 1994): a new block
is on *probation*, and becomes *protected* only if it is needed again soon after its eviction. A scan uses each
block many times in a row, but does not come back to it.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from casty.base.sorted_map import Part

PROTECTED_SHARE: Final = 0.75
"""The fraction of the cache from which new blocks cannot displace protected ones."""


class BlockCache:
    """Caches blocks by number. `size_of` returns a block's size in bytes. The newest block always fits."""

    def __init__(self, bytes_max: int, size_of: Callable[[int], int]) -> None:
        self.bytes_max = bytes_max
        self._size_of = size_of
        self._probation = OrderedDict[int, Part]()
        self._protected = OrderedDict[int, Part]()
        self._evicted = OrderedDict[int, None]()
        """The numbers of the blocks that most recently left probation."""
        self.used_bytes = 0
        self._protected_bytes = 0

    def get(self, number: int) -> Part | None:
        part = self._probation.get(number)
        if part is None:
            part = self._protected.get(number)
            if part is not None:
                self._protected.move_to_end(number)
        return part

    def add(self, number: int, part: Part) -> None:
        """Insert a block that is not in the cache."""
        size = self._size_of(number)
        while self.used_bytes and self.used_bytes + size > self.bytes_max:
            self._evict()
        self.used_bytes += size
        if number in self._evicted:
            del self._evicted[number]
            self._protected[number] = part
            self._protected_bytes += size
        else:
            self._probation[number] = part
        while len(self._evicted) > len(self._probation) + len(self._protected):
            self._evicted.popitem(last=False)

    def resize(self, bytes_max: int) -> None:
        """Change the capacity, and evict the blocks that no longer fit."""
        self.bytes_max = bytes_max
        while self.used_bytes > bytes_max:
            self._evict()

    def _evict(self) -> None:
        if self._probation and self._protected_bytes <= PROTECTED_SHARE * self.bytes_max:
            number, _ = self._probation.popitem(last=False)
            self._evicted[number] = None
        else:
            number, _ = self._protected.popitem(last=False)
            self._protected_bytes -= self._size_of(number)
        self.used_bytes -= self._size_of(number)

    def clear(self) -> None:
        self._probation.clear()
        self._protected.clear()
        self._evicted.clear()
        self.used_bytes = 0
        self._protected_bytes = 0
