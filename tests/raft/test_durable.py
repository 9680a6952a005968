"""How the core tracks which changes still need writing, and which writes are durable."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from casty.raft.durable import Durable
from casty.raft.log import Log
from casty.raft.types import HardState, Index, LogBase, Millis, Snapshot, Term, Write
from tests.raft.shorthand import N2, commands, snapshot

NOW = Millis(0)


class TrackedLog:
    """A `Log` together with the `Durable` object that tracks its writes."""

    def __init__(self, *terms: int) -> None:
        self.log = Log(commands(1, *terms))
        end = self.log.last_index
        self.durable = Durable(end, HardState(Term(1)), written_index=end)

    def appends(self, *terms: int) -> None:
        self.replaces(self.log.last_index + 1, *terms)

    def replaces(self, first: int, *terms: int) -> None:
        self.log.replace_from(Index(first), commands(first, *terms))
        self.durable.queue_log_from(Index(first))

    def is_replaced_by(self, snapshot: Snapshot) -> None:
        self.log.restart(snapshot.last_included_index, snapshot.last_included_term)
        self.durable.queue_log_replacement(snapshot)

    def write(self) -> Write:
        return self.durable.take_write(self.log, NOW)


def test_changes_of_one_step_go_into_a_single_write() -> None:
    """[PERSIST-1] [PERSIST-3] The term, the vote and the entries that change in one step go into a single
    write.
    """
    book = TrackedLog(1)
    book.durable.queue_hard_state(HardState(Term(2), N2))
    book.appends(*[2] * 100)
    assert book.write() == Write(1, HardState(Term(2), N2), None, Index(2), commands(2, *[2] * 100))
    assert not book.durable.is_dirty


def test_writes_become_durable_in_order() -> None:
    """[PERSIST-2] One fsync can complete several writes, but never a later write without the earlier ones."""
    book = TrackedLog()
    tokens: list[int] = []
    for _ in range(3):
        book.appends(1)
        tokens.append(book.write().token)
    book.durable.on_persisted(tokens[1])
    assert (tokens, book.durable.index) == ([1, 2, 3], 2)


def test_a_term_counts_only_when_it_is_durable() -> None:
    """[TERM-4] A later write that has no term and vote does not lower the durable term."""
    book = TrackedLog()
    book.durable.queue_hard_state(HardState(Term(5)))
    first = book.write().token
    book.appends(5)
    second = book.write().token
    before = book.durable.term
    book.durable.on_persisted(first)
    between = book.durable.term
    book.durable.on_persisted(second)
    assert (before, between, book.durable.term) == (1, 5, 5)


def test_late_write_completion_does_not_make_replacement_entries_durable() -> None:
    """[PERSIST-2] A late write completion does not make different entries at the same indexes durable (an ABA
    race).
    """
    book = TrackedLog(1)
    book.appends(1, 1)
    old = book.write().token
    book.replaces(2, 2, 2)
    new = book.write().token
    book.durable.on_persisted(old)
    after_old = book.durable.index
    book.durable.on_persisted(new)
    assert (after_old, book.durable.index) == (1, 3)


def test_rewritten_entry_is_durable_only_after_its_latest_write() -> None:
    """[PERSIST-2] If entry A is replaced by B and then by A again, the disk holds B until the third write
    completes.
    """
    book = TrackedLog(1)
    tokens: list[int] = []
    for term in (2, 3, 2):
        book.replaces(2, term)
        tokens.append(book.write().token)
    durable: list[int] = []
    for token in tokens:
        book.durable.on_persisted(token)
        durable.append(book.durable.index)
    assert durable == [1, 1, 2]


def test_append_does_not_scan_all_pending_writes() -> None:
    """[PERSIST-3] Appending stays fast when a stalled disk has accumulated many pending writes."""
    book = TrackedLog()
    for _ in range(3):
        book.appends(1)
        book.write()
    seen: list[int] = []

    class CountingList(deque[Any]):
        def __iter__(self) -> Iterator[Any]:
            return watched(super().__iter__())

        def __reversed__(self) -> Iterator[Any]:
            return watched(super().__reversed__())

    def watched(writes: Iterator[Any]) -> Iterator[Any]:
        for write in writes:
            seen.append(write.token)
            yield write

    book.durable.pending = CountingList(book.durable.pending)
    book.appends(1)
    assert seen == [3]


def test_entries_changed_twice_before_a_write_are_written_from_the_lower_index() -> None:
    """[APPEND-3] Any number of in-memory truncations and appends become a single write."""
    book = TrackedLog(1, 1, 1)
    book.replaces(2, 2, 2)
    book.appends(2)
    assert book.write() == Write(1, None, None, Index(2), commands(2, 2, 2, 2))


def test_a_compaction_is_one_write_and_leaves_the_rest_of_the_log_alone() -> None:
    """[SNAP-9] Compaction discards the entries that the snapshot covers, in write order, and keeps the later
    ones.
    """
    book = TrackedLog(1, 1, 1)
    book.log.compact(Index(2))
    book.durable.queue_snapshot(snapshot(2, 1))
    assert (book.write(), book.durable.index) == (
        Write(1, None, snapshot(2, 1), base=LogBase(Index(2), Term(1))),
        3,
    )


def test_entries_after_a_snapshot_accompany_it() -> None:
    """[SNAP-6] The entries written with an installed snapshot start at the index right after it."""
    book = TrackedLog(1, 1)
    book.is_replaced_by(snapshot(9, 2))
    book.appends(3)
    assert book.write() == Write(
        1, None, snapshot(9, 2), Index(10), commands(10, 3), LogBase(Index(9), Term(2))
    )


def test_an_older_write_does_not_make_a_newer_snapshot_durable() -> None:
    """[SNAP-4] A snapshot counts as durable only when its own write has completed."""
    book = TrackedLog(1)
    book.appends(1, 1)
    old = book.write().token
    book.is_replaced_by(snapshot(2, 9))
    book.write()
    book.durable.on_persisted(old)
    assert book.durable.index == 0


def test_log_is_idle_only_without_unwritten_changes_or_pending_writes() -> None:
    """[PERSIST-2] A reply may be sent immediately only if no change is unwritten and no write is pending."""
    book = TrackedLog()
    changes: list[Callable[[], None]] = [
        lambda: book.durable.queue_hard_state(HardState(Term(2))),
        lambda: book.durable.queue_log_from(Index(1)),
        lambda: book.durable.queue_snapshot(snapshot(1, 1)),
    ]
    idle = [book.durable.idle]
    for change in changes:
        change()
        idle.append(book.durable.idle)
        token = book.write().token
        idle.append(book.durable.idle)
        book.durable.on_persisted(token)
        idle.append(book.durable.idle)
    assert idle == [True, *[False, False, True] * 3]
