"""The log, from the entry after `base_index` on. The newest entries are in memory, all of them on the disk.

base_index          memory_base              last_index
    │                    │                        │
····▪ │ 8 │ 9 │ 10 │ 11 │ 12 │ 13 │ 14 │ 15 │ 16
      └── on the disk ───┘└──── in memory ────────┘
················▪ the snapshot ends here or at the base, never before the base

Of the entries that are only on the disk, the log knows the terms exactly, and the sizes to about `SIZE_STEP`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import itemgetter

from casty.raft.types import Entry, Index, OlderEntries, Term

ENTRY_OVERHEAD = 48
"""The most bytes that an entry takes on the wire beside its data."""

SIZE_STEP = 1 << 20
"""The log notes the total size once in so many bytes of entries that are only on the disk."""


UNLIMITED = 1 << 62
"""A limit that no log reaches."""


def size_of(entry: Entry) -> int:
    """The most bytes that the entry takes on the wire."""
    return len(entry.data) + ENTRY_OVERHEAD


class Log:
    """A log whose first `base_index` entries are discarded; the snapshot covers them. Terms never decrease."""

    __slots__ = (
        "_begins",
        "_ends",
        "_entries",
        "_terms",
        "_totals",
        "base_index",
        "last_index",
        "memory_base",
        "memory_bytes_max",
        "releasable_index",
    )

    def __init__(
        self,
        entries: Sequence[Entry] = (),
        *,
        base_index: Index = Index(0),
        base_term: Term = Term(0),
        older: OlderEntries | None = None,
        memory_bytes_max: int = UNLIMITED,
    ) -> None:
        """`older` are the entries before `entries`, which stay on the disk."""
        self.base_index = base_index
        self.memory_base = base_index if older is None else older.last_index
        """The entries up to here are only on the disk, or discarded."""
        self.last_index = self.memory_base
        self.memory_bytes_max = memory_bytes_max
        self.releasable_index = Index(0)
        """Entries up to here may leave the memory: they are on the disk, and were given to the application."""
        if older is None:
            older = OlderEntries(base_index, 0, (), ((base_index, 0),))
        self._begins = [base_index, *(begin for begin, _ in older.terms)]
        """Where the terms in `_terms` begin. The first one is that of the base."""
        self._terms = [base_term, *(term for _, term in older.terms)]
        self._totals = list(older.sizes)
        """The total sizes up to the base, and up to some of the entries that are only on the disk."""
        self._entries: list[Entry] = []
        self._ends = array("q", [older.size])
        """The totals of the entries in memory: before the first one, and after each. Only differences count."""
        self.replace_from(Index(self.last_index + 1), entries)

    @property
    def base_term(self) -> Term:
        return self._terms[0]

    @property
    def last_term(self) -> Term:
        return self._terms[-1]

    @property
    def older(self) -> OlderEntries | None:
        """What is known of the entries that are only on the disk; None if there are none."""
        if self.memory_base == self.base_index:
            return None
        first, after = (
            bisect_right(self._begins, self.base_index + 1),
            bisect_right(self._begins, self.memory_base),
        )
        begins = Index(self.base_index + 1), *self._begins[first:after]
        terms = tuple(zip(begins, self._terms[first - 1 : after], strict=True))
        return OlderEntries(self.memory_base, self._ends[0], terms, tuple(self._totals))

    @property
    def in_memory(self) -> tuple[Entry, ...]:
        """The entries after `memory_base`."""
        return tuple(self._entries)

    def term_at(self, index: Index) -> Term | None:
        """The term of the entry at `index`; None if the log does not have it, or no longer."""
        if self.base_index <= index <= self.last_index:
            return self._terms[bisect_right(self._begins, index) - 1]
        return None

    def between(self, first: Index, last: Index) -> tuple[Entry, ...]:
        """The entries `first` to `last`, both included. They must be in memory."""
        return tuple(self._entries[first - self.memory_base - 1 : last - self.memory_base])

    def size_of(self, first: Index, last: Index) -> int:
        """The most bytes that the entries `first` to `last` take on the wire. They must be in memory."""
        return self._ends[last - self.memory_base] - self._ends[first - self.memory_base - 1]

    def batch(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Entries from `first` on, as many as fit into `bytes_max` on the wire, but at least one.

        The first one must be in memory.
        """
        before = first - self.memory_base - 1
        after = bisect_right(self._ends, self._ends[before] + bytes_max, before) - 1
        return tuple(self._entries[before : max(after, before + 1)])

    def begin_of_last(self, bytes_max: int, end: Index) -> Index:
        """The first of the last entries up to `end` that take at most `bytes_max` on the wire together."""
        least = self._total(end) - bytes_max
        if least <= self._ends[0]:
            place = bisect_left(self._totals, least, key=itemgetter(1))
            before = self._totals[place][0] if place < len(self._totals) else self.memory_base
        else:
            before = Index(self.memory_base + bisect_left(self._ends, least, 0, end - self.memory_base))
        return Index(min(before, end) + 1)

    def entry(self, index: Index) -> Entry:
        """The entry at `index`, which must be in memory."""
        return self._entries[index - self.memory_base - 1]

    def append(self, entry: Entry) -> Index:
        """Adds one entry and returns its index."""
        if entry.term != self._terms[-1]:
            self.replace_from(Index(self.last_index + 1), (entry,))
        else:  # as `replace_from` does, in a third of the time
            end = self._ends[-1] + len(entry.data) + ENTRY_OVERHEAD
            self._ends.append(end)
            self._entries.append(entry)
            self.last_index = Index(self.last_index + 1)
            if end - self._ends[0] > self.memory_bytes_max:
                self._shrink()
        return self.last_index

    def replace_from(self, first: Index, entries: Sequence[Entry]) -> None:
        """Replaces everything from `first` on by `entries`."""
        if first <= self.last_index:
            self._truncate(first)
        terms, ends = self._terms, self._ends
        latest, end = terms[-1], ends[-1]
        for term, _, data in entries:
            if term != latest:
                self._begins.append(Index(self.memory_base + len(ends)))
                terms.append(term)
                latest = term
            end += len(data) + ENTRY_OVERHEAD
            ends.append(end)
        self._entries += entries
        self.last_index = Index(first + len(entries) - 1)
        if end - ends[0] > self.memory_bytes_max:
            self._shrink()

    def first_difference(self, first: Index, entries: Sequence[Entry]) -> int:
        """How many of `entries`, which start at index `first`, the log already has (spec APPEND-3)."""
        if first > self.last_index:
            return 0
        for position, entry in enumerate(entries):
            if self.term_at(Index(first + position)) != entry.term:
                return position
        return len(entries)

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a log with this last entry is at least as up to date as this one (paper §5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def first_index_of_term_at(self, index: Index) -> Index:
        """The first kept entry with the same term as the entry at `index`."""
        begin = self._begins[bisect_right(self._begins, index) - 1]
        return Index(max(begin, self.base_index + 1))

    def last_index_up_to_term(self, term: Term) -> Index:
        """The last index whose term is at most `term`; the base index if there is none."""
        later = bisect_right(self._terms, term)
        if later == len(self._terms):
            return self.last_index
        return Index(max(self._begins[later] - 1, self.base_index))

    def compact(self, index: Index) -> None:
        """Discards the entries up to and including `index`, which a snapshot now covers."""
        assert self.base_index <= index <= self.last_index, (
            f"cannot compact to {index}, outside {self.base_index}..{self.last_index}"
        )
        if index > self.memory_base:
            self._release(index - self.memory_base)
        covered = bisect_right(self._begins, index) - 1
        del self._begins[:covered], self._terms[:covered]
        known = bisect_right(self._totals, index, key=itemgetter(0)) - 1
        self._totals[: known + 1] = [(index, self._totals[known][1])]
        self.base_index = self._begins[0] = index

    def restart(self, index: Index, term: Term) -> None:
        """Discards all entries. The log now begins after a snapshot that ends at `index`."""
        self._entries.clear()
        self._ends = array("q", [0])
        self._begins, self._terms, self._totals = [index], [term], [(index, 0)]
        self.base_index = self.memory_base = self.last_index = index

    def _truncate(self, first: Index) -> None:
        """Removes the entries from `first` on."""
        if first <= self.memory_base:
            self._ends = array("q", [self._total(Index(first - 1))])
            self._entries.clear()
            self.memory_base = Index(first - 1)
            del self._totals[bisect_left(self._totals, first, key=itemgetter(0)) :]
        else:
            del self._entries[first - self.memory_base - 1 :], self._ends[first - self.memory_base :]
        later = bisect_left(self._begins, first, 1)
        del self._begins[later:], self._terms[later:]

    def _shrink(self) -> None:
        """Releases the oldest entries, and more than necessary, because a release costs the same for many."""
        enough = bisect_left(self._ends, self._ends[-1] - self.memory_bytes_max * 3 // 4)
        self._release(min(enough, self.releasable_index - self.memory_base))

    def _release(self, count: int) -> None:
        """Removes the first `count` entries from memory. They stay on the disk."""
        if count <= 0:
            return
        ends, totals = self._ends, self._totals
        while (place := bisect_left(ends, totals[-1][1] + SIZE_STEP, 1, count)) < count:
            totals.append((Index(self.memory_base + place), ends[place]))
        del self._entries[:count], ends[:count]
        self.memory_base = Index(self.memory_base + count)

    def _total(self, index: Index) -> int:
        """The total size up to the entry at `index`, or a little more if that is only on the disk."""
        if index >= self.memory_base:
            return self._ends[index - self.memory_base]
        place = bisect_left(self._totals, index, key=itemgetter(0))
        return self._totals[place][1] if place < len(self._totals) else self._ends[0]
