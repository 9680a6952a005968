"""`RangeCounts`: a cache of how many keys a collection has in some large ranges. Pure."""

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Final

_START: Final = itemgetter(0)
_STOP: Final = itemgetter(1)


class RangeCounts[K: (bytes, int)]:
    """Caches the sizes of disjoint, half-open ranges. Its owner must report every change of its keys.

    Each method changes the cache in a single assignment, because the time limit may interrupt it anywhere.
    """

    __slots__ = ("_ranges",)

    def __init__(self) -> None:
        self._ranges: list[tuple[K, K, int]] = []
        """The start, stop and count of each range, in order."""

    def copy(self) -> RangeCounts[K]:
        other: RangeCounts[K] = RangeCounts()
        other._ranges = self._ranges.copy()
        return other

    def get(self, start: K, stop: K) -> int | None:
        """Return the count of exactly this range, or None if it is not cached."""
        ranges = self._ranges
        at = bisect_left(ranges, start, key=_START)
        if at < len(ranges) and ranges[at][:2] == (start, stop):
            return ranges[at][2]
        return None

    def put(self, start: K, stop: K, count: int) -> None:
        """Cache the count of a range, evicting the ranges that overlap it."""
        self._replace(start, stop, [(start, stop, count)])

    def invalidate(self, start: K, stop: K) -> None:
        """Evict the ranges that overlap the given one."""
        self._replace(start, stop, [])

    def adjust(self, key: K, change: int) -> None:
        """Record that a key was added (`change` is 1) or removed (-1). Evict a range that becomes empty."""
        at = bisect_right(self._ranges, key, key=_START) - 1
        if at < 0:
            return
        start, stop, count = self._ranges[at]
        if key >= stop:
            return
        if count + change:
            self._ranges[at] = start, stop, count + change
        else:
            del self._ranges[at]

    def _replace(self, start: K, stop: K, replacement: list[tuple[K, K, int]]) -> None:
        ranges = self._ranges
        begin = bisect_right(ranges, start, key=_STOP)
        end = bisect_left(ranges, stop, key=_START)
        self._ranges = ranges[:begin] + replacement + ranges[end:]
