"""Tests of how a leader decides which archived log to append to, and when to take a new full backup.

A *chain* is one backup and the log after it. A *verdict* says whether a chain matches the leader's own log.
"""

import pytest

from casty.archive import decisions
from casty.archive.chains import MAIN, StartMarker, digest_of, new_chain
from casty.archive.decisions import DAY_MS, LOG_BYTES_MIN, Position, Verdict
from casty.raft.types import Entry, EntryKind, Index, Term

SAME = Verdict.SAME
DIFFERENT = Verdict.DIFFERENT
UNKNOWN = Verdict.UNKNOWN


def commands(*values: bytes) -> list[Entry]:
    return [Entry(Term(1), EntryKind.COMMAND, value) for value in values]


@pytest.mark.parametrize(
    ("commit", "ours", "expected"),
    [
        (6, commands(b"a", b"b"), SAME),
        (6, commands(b"x", b"b"), DIFFERENT),
        (5, commands(b"a", b"b"), DIFFERENT),
        (6, commands(b"b"), UNKNOWN),
        (6, [], UNKNOWN),
    ],
)
def test_chain_is_the_same_only_if_its_end_is_committed_and_equal(
    commit: Index, ours: list[Entry], expected: Verdict
) -> None:
    """[ACTOR-126] An archived log matches the leader's only if the leader has committed the same last entries.

    If the leader no longer has all of those entries, the result is UNKNOWN.
    """
    end = StartMarker(Index(5), Index(6), 0, digest_of(commands(b"a", b"b")))
    assert decisions.verdict_on(end, commit, ours) is expected


def test_no_ops_and_empty_start_markers_do_not_identify_a_history() -> None:
    """[ACTOR-126] Comparing an archived log with the leader's ignores trailing no-op entries.

    If there are no entries to compare, the result is UNKNOWN.
    """
    noop = Entry(Term(2), EntryKind.NOOP, b"")
    assert decisions.up_to_last_command([noop, *commands(b"a"), noop]) == [noop, *commands(b"a")]
    assert decisions.verdict_on(StartMarker(Index(7), Index(6), 0, digest_of([])), Index(6), []) is UNKNOWN


@pytest.mark.parametrize(
    ("log_bytes", "backup_bytes", "newest_time", "now", "expected"),
    [
        (1, 0, 0, DAY_MS - 1, False),
        (1, 0, 0, DAY_MS, True),
        (0, 0, 0, 100 * DAY_MS, False),
        (0, 0, 1, 0, True),
        (LOG_BYTES_MIN + 1, 0, 0, 0, True),
        (LOG_BYTES_MIN + 1, 2 * LOG_BYTES_MIN, 0, 0, False),
    ],
    ids=["young", "daily", "idle", "superseded", "large log", "larger backup"],
)
def test_when_a_new_chain_begins(
    log_bytes: int, backup_bytes: int, newest_time: int, now: int, expected: bool
) -> None:
    """[ACTOR-124] A new full backup is due daily if there were writes, or once the archived log is too large.

    The log is too large if it exceeds both a minimum size and the backup that it follows. A backup is also due
    if the archive holds a newer one than that.
    """
    current = Position(new_chain(0, "ab", MAIN, 0), Index(1), log_bytes, backup_bytes)
    assert decisions.needs_new_chain(current, newest_time, now, is_daily=log_bytes > 0) is expected
