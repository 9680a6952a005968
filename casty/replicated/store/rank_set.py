"""`RankSet`: a copy-on-write bitmap with one bit for each key of a file. Pure."""

from collections.abc import Iterator

from casty.base.range_counts import RangeCounts

WORD_BITS = 4096
"""The number of ranks per Python integer. Setting a bit copies one such word."""

CACHED_WORDS_MIN = 4
"""The count of a range is cached if the range spans this many words."""


class RankSet:
    """A set of integers below `limit`. Ranges include `begin` and exclude `end`."""

    __slots__ = ("_counts", "_is_shared", "_words")

    def __init__(self, limit: int) -> None:
        self._words = [0] * (limit // WORD_BITS + 1)
        self._is_shared = False
        self._counts: RangeCounts[int] | None = None

    def __contains__(self, rank: int) -> bool:
        return bool(self._words[rank // WORD_BITS] >> rank % WORD_BITS & 1)

    def copy(self) -> RankSet:
        other = RankSet(0)
        other._words = self._words
        other._is_shared = True
        self._is_shared = True
        if self._counts is not None:
            other._counts = self._counts.copy()
        return other

    def add(self, begin: int, end: int) -> None:
        if self._counts is not None:
            if end != begin + 1:
                self._counts.invalidate(begin, end)
            elif begin not in self:
                self._counts.adjust(begin, 1)
        for number, mask in _masks(begin, end):
            if self._is_shared:
                self._words = self._words.copy()
                self._is_shared = False
            self._words[number] |= mask

    def count(self, begin: int, end: int) -> int:
        is_large = end - begin >= CACHED_WORDS_MIN * WORD_BITS
        if is_large and self._counts is not None and (cached := self._counts.get(begin, end)) is not None:
            return cached
        count = sum([(self._words[number] & mask).bit_count() for number, mask in _masks(begin, end)])
        if is_large:
            self._counts = self._counts or RangeCounts[int]()
            self._counts.put(begin, end, count)
        return count

    def first_missing(self, begin: int, end: int, *, reverse: bool = False) -> int | None:
        """Return the lowest rank in a range that is not in the set, or the highest if `reverse` is true."""
        for number, mask in _masks(begin, end, reverse=reverse):
            missing = mask & ~self._words[number]
            if missing:
                if not reverse:
                    missing &= -missing  # keep only the lowest bit
                return number * WORD_BITS + missing.bit_length() - 1
        return None

    def descending(self, begin: int, end: int) -> Iterator[int]:
        """Yield the members in a range, from highest to lowest."""
        for number, mask in _masks(begin, end, reverse=True):
            word = self._words[number] & mask
            while word:
                bit = word.bit_length() - 1
                yield number * WORD_BITS + bit
                word ^= 1 << bit


def _masks(begin: int, end: int, *, reverse: bool = False) -> Iterator[tuple[int, int]]:
    """Yield the number of each word that a range touches, and the bits of the range in that word."""
    if begin >= end:
        return
    numbers = range(begin // WORD_BITS, (end - 1) // WORD_BITS + 1)
    for number in reversed(numbers) if reverse else numbers:
        low = max(begin - number * WORD_BITS, 0)
        high = min(end - number * WORD_BITS, WORD_BITS)
        yield number, (1 << high) - (1 << low)
