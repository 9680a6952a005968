"""The log, compared with a simple model: a dictionary from index to term."""

from collections.abc import Iterator
from itertools import product
from random import Random
from typing import SupportsIndex, overload

import pytest

from casty.raft.log import ENTRY_OVERHEAD, Log
from casty.raft.types import Entry, EntryKind, Index, Term
from tests.raft.shorthand import commands
from tests.support import SEEDS_FACTOR, for_each, seeds

TERMS = [terms for n in range(5) for terms in product((1, 2, 3), repeat=n) if list(terms) == sorted(terms)]
"""All term sequences of up to four entries in terms 1 to 3; terms never fall along a log."""


def make(terms: tuple[int, ...], base: int = 0) -> Log:
    """Return a log whose entries have these terms, following a snapshot that ends at index `base` in term 1."""
    return Log(commands(base + 1, *terms), base_index=Index(base), base_term=Term(1 if base else 0))


@pytest.mark.parametrize("base", [0, 5])
@for_each("terms", TERMS)
def test_log_returns_the_term_of_each_index(terms: tuple[int, ...], base: int) -> None:
    """[APPEND-2] [ELECT-3] [VOTE-3] The log returns the right term, or none, for indexes before, at and after
    its base and beyond its end.
    """
    model = {base: 1 if base else 0} | {base + 1 + place: term for place, term in enumerate(terms)}
    log = make(terms, base)
    assert [log.term_at(Index(i)) for i in range(base + 7)] == [model.get(i) for i in range(base + 7)]
    assert (log.last_index, log.last_term) == max(model.items())


@for_each("terms", TERMS)
def test_up_to_date_compares_the_last_term_and_then_the_length(terms: tuple[int, ...]) -> None:
    """[VOTE-3] The log with the later last term is more up to date. If the terms are equal, the longer log is
    (Raft paper, §5.4.1).
    """
    mine = (terms[-1] if terms else 0, len(terms))
    theirs = [(index, term) for index in range(7) for term in range(5)]
    expected = [term > mine[0] or (term == mine[0] and index >= mine[1]) for index, term in theirs]
    assert [make(terms).is_up_to_date(Index(index), Term(term)) for index, term in theirs] == expected


@for_each("have", TERMS)
def test_the_first_difference_is_a_missing_entry_or_another_term(have: tuple[int, ...]) -> None:
    """[APPEND-3] [APPEND-4] Incoming entries are new from the first index at which the log has no entry or a
    different term.
    """
    for new, first in product(TERMS, range(1, len(have) + 2)):
        kept = 0
        while kept < len(new) and first + kept <= len(have) and have[first + kept - 1] == new[kept]:
            kept += 1
        assert make(have).count_matching(Index(first), commands(first, *new)) == kept


@for_each("terms", TERMS)
def test_log_finds_the_first_and_last_index_of_a_term(terms: tuple[int, ...]) -> None:
    """[LEADER-5] The log finds both the first and the last index of a term, which conflict hints need."""
    log = make(terms, base=5)
    for place, term in enumerate(terms):
        assert log.first_index_of_term_at(Index(6 + place)) == 6 + terms.index(term)
    for term in range(5):
        assert log.last_index_up_to_term(Term(term)) == 5 + sum(t <= term for t in terms)


@pytest.mark.parametrize("index", [5, 6, 7, 8])
def test_compaction_changes_no_index_and_no_term(index: int) -> None:
    """[SNAP-9]"""
    log = make((1, 2, 3), base=5)
    before = [log.term_at(Index(i)) for i in range(index, 10)]
    log.compact(Index(index))
    assert ([log.term_at(Index(i)) for i in range(index, 10)], log.last_index) == (before, 8)


@pytest.mark.parametrize("index", [4, 9])
def test_compacting_to_an_index_outside_the_log_fails(index: int) -> None:
    """[SNAP-9] Compacting to an index that the log does not contain is a programming error."""
    with pytest.raises(AssertionError, match=f"cannot compact to {index}, outside 5..8"):
        make((1, 2, 3), base=5).compact(Index(index))


def sized(*sizes: int) -> Log:
    return Log([Entry(Term(1), EntryKind.COMMAND, bytes(size)) for size in sizes])


def test_batch_holds_exactly_the_entries_that_fit() -> None:
    """[LEADER-8] A batch of several entries stays within `batch_bytes_max`, including the overhead of each
    entry.
    """
    room = 100 + 200 + 2 * ENTRY_OVERHEAD
    log = sized(100, 200, 1)
    assert [len(log.batch(Index(1), bytes_max)) for bytes_max in (room - 1, room, room + 48)] == [1, 2, 2]


def test_a_batch_from_the_end_is_empty() -> None:
    """[LEADER-1] A batch that starts after the last entry is empty, which makes the request a heartbeat."""
    assert make((1, 1)).batch(Index(3), 1000) == ()


@seeds(40)
def test_log_with_evicted_entries_agrees_with_an_in_memory_log(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[LEADER-5] [SNAP-13] A log with evicted entries reports exact terms, and estimates sizes so that it never
    retains too much.
    """
    monkeypatch.setattr("casty.raft.log.SIZE_STEP", 200)
    random = Random(seed)
    whole = Log()
    small = Log(memory_bytes_max=300)
    term = 1
    for _ in range(200 if SEEDS_FACTOR > 1 else 80):
        first = whole.base_index + 1
        last = whole.last_index
        term += random.random() < 0.2
        entries = commands(last + 1, *[term] * random.randint(1, 4))
        match random.randrange(10):
            case 0:
                begin = Index(random.randint(first, last + 1))
            case 1:
                begin = Index(last + 1)
                index = Index(random.randint(whole.base_index, last))
                for log in (whole, small):
                    log.compact(index)
            case _:
                begin = Index(last + 1)
        for log in (whole, small):
            log.replace_from(begin, entries)
        small.releasable_index = Index(random.randint(small.memory_base, small.last_index))
        require_equal(whole, small)


def require_equal(whole: Log, small: Log) -> None:
    """Assert that a log with evicted entries answers queries like the same log held entirely in memory."""
    again = Log(small.in_memory, base_index=small.base_index, base_term=small.base_term, older=small.older)
    assert small.in_memory == whole.between(Index(small.memory_base + 1), whole.last_index)
    indexes = [Index(index) for index in range(whole.base_index, whole.last_index + 1)]
    for log in (small, again):
        assert (log.last_index, log.last_term) == (whole.last_index, whole.last_term)
        assert [log.term_at(index) for index in indexes] == [whole.term_at(index) for index in indexes]
        for index in indexes[1:]:
            assert log.first_index_of_term_at(index) == whole.first_index_of_term_at(index)
            assert log.last_index_up_to_term(log.last_term) == log.last_index
            assert whole.suffix_start(500, index) <= log.suffix_start(500, index) <= index + 1
        for term in range(whole.last_term + 1):
            assert log.last_index_up_to_term(Term(term)) == whole.last_index_up_to_term(Term(term))


class CountingList(list[Entry]):
    """A list of entries that counts how often it is indexed and how many items are iterated over."""

    looked_at = 0

    def __iter__(self) -> Iterator[Entry]:
        for entry in super().__iter__():
            self.looked_at += 1
            yield entry

    @overload
    def __getitem__(self, place: SupportsIndex) -> Entry: ...
    @overload
    def __getitem__(self, place: slice) -> list[Entry]: ...
    def __getitem__(self, place: SupportsIndex | slice) -> Entry | list[Entry]:
        self.looked_at += 1
        return super().__getitem__(place)


def test_a_batch_costs_no_more_in_a_long_log() -> None:
    """[LEADER-8] Building a request reads only the entries in the batch, however long the log is."""
    log = make((1,) * 1000)
    entries = log._entries = CountingList(commands(1, *[1] * 1000))
    batch = log.batch(Index(998), 1 << 20)
    assert (len(batch), entries.looked_at <= 2 * len(batch)) == (3, True)


@pytest.mark.parametrize("batch", [1, 7])
def test_number_of_entries_in_memory_is_bounded(monkeypatch: pytest.MonkeyPatch, batch: int) -> None:
    """[SNAP-13] Only a log that can evict entries is bounded. One without a limit in bytes keeps them all."""
    monkeypatch.setattr("casty.raft.log.MEMORY_ENTRIES_MAX", 20)
    on_disk = Log(memory_bytes_max=1 << 20)
    in_memory = Log()
    for first in range(1, 100, batch):
        for log in (on_disk, in_memory):
            log.releasable_index = log.last_index
            log.replace_from(Index(first), commands(first, *[1] * batch))
        assert on_disk.last_index - on_disk.memory_base <= 20
    assert in_memory.memory_base == 0
