"""How a follower handles InstallSnapshot (paper §7; Figure 13)."""

from zlib import crc32

import pytest

from casty.raft.events import Committed, Restored, Role
from casty.raft.messages import Message
from casty.raft.options import Options
from casty.raft.types import HardState, Index, LogBase, Snapshot, SnapshotChunk, Term, Write
from tests.raft.harness import Server
from tests.raft.servers import candidate, fresh, member
from tests.raft.shorthand import (
    ELECTION,
    N1,
    N2,
    N3,
    THREE,
    append,
    command,
    commands,
    denied,
    install,
    installed,
    log,
    server,
    snapshot,
    success,
    vote,
    wants,
)

BIG = snapshot(9, 2, b"0123456789")


def answers(n1: Server, *requests: Message) -> list[Message]:
    n1.receives(N2, *requests)
    return n1.sent_to(N2)


# ----------------------------------------------------------------------------------------------------- refusing


def test_a_candidate_follows_the_leader_that_sends_it_a_snapshot() -> None:
    """[SNAP-2] [VOTE-7] The first snapshot chunk establishes the leader, just as a heartbeat does."""
    n1, _ = candidate(1)
    said = answers(n1, install(2, BIG, length=4))
    assert (n1.role, n1.raft.leader, said) == (Role.FOLLOWER, N2, [wants(2, 9, 4)])


@pytest.mark.parametrize("index", [1, 2, 3])
def test_a_snapshot_of_what_is_committed_already_changes_nothing(index: int) -> None:
    """[SNAP-7] An old or duplicate snapshot must not roll a server back (Raft paper, §7)."""
    n1 = member(1, 1, 1, 1)
    n1.receives(N2, append(1, prev=(4, 1), commit=3))
    n1.clear_outbox()
    before = (n1.kept, n1.commit, n1.applied[:])
    said = answers(n1, install(1, snapshot(index, 1, b"old")))
    assert (said, (n1.kept, n1.commit, n1.applied)) == ([installed(1, index, 3)], before)


def test_unneeded_snapshot_is_acknowledged_on_its_first_chunk() -> None:
    """[SNAP-7] A snapshot that ends at or before the commit index is acknowledged as installed on its first
    chunk (Raft paper, §7).
    """
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    n1.clear_outbox()
    assert answers(n1, install(1, snapshot(3, 1, b"0123456789"), length=1)) == [installed(1, 3, 10)]


def test_a_snapshot_installed_twice_is_installed_once() -> None:
    """[SNAP-7] A snapshot that is resent after a lost response is not installed again."""
    n1 = member(1, term=2)
    said = answers(n1, install(2, BIG), install(2, BIG))
    assert said == [installed(2, 9, 10)] * 2
    assert [type(item) for item in n1.applied] == [Restored]


# --------------------------------------------------------------------------------------------------- assembling


def test_chunks_are_put_together_and_installed_with_the_last() -> None:
    """[SNAP-2] A follower stores each chunk at its offset, and installs the snapshot when `done` is set (Raft
    paper, Figure 13, 2 to 4).
    """
    n1 = member(1, term=2)
    chunks = [install(2, BIG, offset=offset, length=4) for offset in (0, 4, 8)]
    said = answers(n1, *chunks[:2])
    before = (n1.kept.snapshot, n1.applied[:])
    last = answers(n1, chunks[2])
    assert (said, before, last) == ([wants(2, 9, 4), wants(2, 9, 8)], (None, []), [installed(2, 9, 10)])
    assert n1.applied == [Restored(BIG)]


def test_unexpected_snapshot_chunk_is_not_stored() -> None:
    """[SNAP-2] A follower answers an unexpected chunk with the offset that it needs, so gaps and duplicates do
    no harm.
    """
    n1 = member(1, term=2)
    order = (0, 8, 4, 4, 0, 4, 8)
    said = answers(n1, *[install(2, BIG, offset=offset, length=4) for offset in order])
    wanted = [4, 4, 8, 8, 8, 8]
    assert said == [*[wants(2, 9, offset) for offset in wanted], installed(2, 9, 10)]
    assert n1.kept.snapshot == BIG


OTHERS = [
    snapshot(10, 2, b"abcdefghij"),
    snapshot(9, 1, b"abcdefghij"),
    snapshot(9, 2, b"abcdefghijk"),
    snapshot(9, 2, b"abcdefghij"),
]


@pytest.mark.parametrize("other", OTHERS, ids=["another index", "another term", "another size", "other bytes"])
def test_chunks_of_different_snapshots_are_never_joined(other: Snapshot) -> None:
    """[SNAP-2]"""
    n1 = member(1, term=2)
    said = answers(n1, install(2, other, length=4), install(2, BIG, offset=4))
    assert said == [wants(2, other.last_included_index, 4), wants(2, 9, 0)]
    assert n1.kept.snapshot is None


def test_chunks_of_different_clusters_are_never_joined() -> None:
    """[SNAP-2] A server without a member list never combines chunks from the snapshots of two clusters."""
    n1 = fresh(me=server(1, store=9))
    n1.discovers(N2, formed=[N2])
    four = snapshot(9, 2, b"0123456789", size=4)
    said = answers(n1, install(2, four, length=4), install(2, BIG, offset=4))
    assert (said, n1.kept.snapshot) == ([wants(2, 9, 4), wants(2, 9, 0)], None)


def test_a_new_leader_continues_with_the_same_snapshot() -> None:
    """[SNAP-12] A follower keeps a partial snapshot across terms, so that any leader can resume sending it."""
    n1 = member(1, term=2)
    n1.receives(N2, install(2, BIG, length=4))
    n1.receives(N3, install(3, BIG, length=0), install(3, BIG, offset=4))
    assert (n1.sent_to(N3), n1.kept.snapshot) == ([wants(3, 9, 4), installed(3, 9, 10)], BIG)


def test_empty_snapshot_chunk_queries_the_resume_offset() -> None:
    """[SNAP-12] [SNAP-2] An empty chunk only queries the offset that the follower needs, and
    changes nothing.
    """
    n1 = member(1, term=2)
    said = answers(n1, install(2, BIG, length=0), install(2, BIG, length=4), install(2, BIG, length=0))
    assert said == [wants(2, 9, 0), wants(2, 9, 4), wants(2, 9, 4)]


def test_partial_snapshot_is_dropped_once_its_entries_arrive() -> None:
    """[SNAP-12] [SNAP-7] A follower discards a partial snapshot that it no longer needs, because it may be
    large.
    """
    n1 = member(1, term=2)
    n1.receives(N2, install(2, snapshot(3, 1, b"0123456789"), length=4))
    before = n1.raft._state.incoming
    n1.receives(N2, append(2, *commands(2, 1, 1), prev=(1, 1), commit=3))
    assert (before is not None, n1.raft._state.incoming) == (True, None)


def test_partial_snapshot_is_lost_in_a_crash() -> None:
    """[SNAP-2] A crash may discard a partial snapshot, because it has not been acknowledged as installed."""
    n1 = member(1, term=2)
    n1.receives(N2, install(2, BIG, length=4))
    assert answers(n1.restarted(), install(2, BIG, offset=4)) == [wants(2, 9, 0)]


def test_empty_snapshot_is_valid() -> None:
    """[SNAP-2] A snapshot with no data is valid, because a state machine may be empty."""
    n1 = member(1, term=2)
    assert answers(n1, install(2, snapshot(9, 2, b""))) == [installed(2, 9, 0)]


@pytest.mark.parametrize(
    "bad",
    [
        [install(2, BIG, checksum=crc32(b"something else"))],
        [install(2, BIG, size=11, checksum=BIG.checksum)],
        [install(2, BIG, size=9, checksum=BIG.checksum)],
        [install(2, BIG, length=4, size=5), install(2, BIG, offset=4, size=5)],
    ],
    ids=["checksum", "too short", "too long", "too long in the second chunk"],
)
def test_a_damaged_snapshot_is_thrown_away(bad: list[Message]) -> None:
    """[SNAP-3] The follower reports BAD_SNAPSHOT, keeps its state and log, and asks for offset 0 again."""
    n1 = member(1, 1, term=2)
    before = n1.kept
    assert answers(n1, *bad)[-1] == wants(2, 9, 0)
    assert (n1.sent_errors(), n1.kept, n1.applied) == ([("BAD_SNAPSHOT", "SNAP-3")], before, [])


def test_after_a_damaged_snapshot_a_good_one_is_taken() -> None:
    """[SNAP-3] A follower accepts a resent snapshot, because the first may have been damaged in transit."""
    n1 = member(1, term=2)
    n1.receives(N2, install(2, BIG, checksum=0))
    n1.clear_outbox()
    assert answers(n1, install(2, BIG)) == [installed(2, 9, 10)]


@pytest.mark.parametrize("length", [None, 1], ids=["whole", "its first chunk"])
def test_a_snapshot_larger_than_this_server_accepts_is_refused(length: int | None) -> None:
    """[SNAP-3] An oversized snapshot is refused on its first chunk, rather than after it has been transferred
    (limit snapshot_bytes_max).
    """
    n1 = member(1, term=2, options=Options(expected_size=3, snapshot_bytes_max=9))
    assert answers(n1, install(2, BIG, length=length)) == [wants(2, 9, 0)]
    assert n1.sent_errors() == [("BAD_SNAPSHOT", "SNAP-3")]


def test_snapshot_from_a_future_term_is_refused() -> None:
    """[SNAP-10] A snapshot whose last term exceeds the request's would leave the log in a term above the
    server's own.
    """
    n1 = member(1, term=2)
    n1.receives(N2, install(3, snapshot(9, 4)))
    assert (n1.sent_errors(), n1.term) == ([("BAD_PAYLOAD", "SNAP-10")], 2)


def test_snapshot_with_last_index_0_is_refused() -> None:
    """[SNAP-11] A snapshot whose last index is 0 is refused with BAD_PAYLOAD."""
    n1 = member(1, term=2)
    n1.receives(N2, install(3, snapshot(0, 0)))
    assert (n1.sent_to(N2), n1.sent_errors(), n1.term) == ([], [("BAD_PAYLOAD", "SNAP-11")], 2)


def test_a_snapshot_of_another_cluster_is_refused_however_old_it_is() -> None:
    """[FORM-8] [SNAP-7] Another cluster's snapshot is refused even if its index is below the commit index."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    n1.clear_outbox()
    assert answers(n1, install(1, snapshot(2, 1, servers=(N1, N2)))) == [wants(1, 2, 0)]
    assert n1.sent_errors() == [("BAD_FORMATION", "FORM-8")]


# --------------------------------------------------------------------------------------------------- installing


def test_a_snapshot_within_the_log_leaves_what_follows() -> None:
    """[SNAP-5] A follower keeps the entries after a snapshot whose last index and term match its log (Raft
    paper, Figure 13, 6).
    """
    n1 = member(1, 1, 1, 1, 1)
    said = answers(n1, install(1, snapshot(3, 1)))
    assert (said, n1.terms, n1.kept.entries) == ([installed(1, 3, 5)], (1, 1, 1, 1, 1), log(1, 1, 1, 1, 1))
    assert (n1.commit, n1.applied_data[1:]) == (3, [b"2@1", b"3@1"])
    assert not any(isinstance(item, Restored) for item in n1.applied)


def test_a_snapshot_of_another_history_replaces_the_whole_log() -> None:
    """[SNAP-6] A follower discards its whole log, including later entries, if it conflicts with the snapshot
    (Raft paper, Figure 13, 7 and 8).
    """
    n1 = member(1, 1, 1, 1, 1, term=2)
    said = answers(n1, install(2, snapshot(3, 2)))
    assert (said, n1.terms, n1.commit, n1.applied) == ([installed(2, 3, 5)], (), 3, [Restored(snapshot(3, 2))])
    assert (n1.restarted().terms, n1.restarted().raft.log.last_index) == ((), 3)


def test_a_snapshot_beyond_the_log_replaces_it() -> None:
    """[SNAP-6] A snapshot that ends beyond the log replaces it, and new entries follow the snapshot's last
    index.
    """
    n1 = member(1, 1, term=2)
    said = answers(n1, install(2, BIG), append(2, command(10, 2), prev=(9, 2), commit=10))
    assert (said, n1.terms) == ([installed(2, 9, 10), success(2, 10)], (2,))
    restored, last = n1.applied
    assert restored == Restored(BIG)
    assert last == Committed(Index(10), (command(10, 2),), {})


def test_installing_a_snapshot_keeps_the_term_and_vote() -> None:
    """[SNAP-6] [VOTE-2] [TERM-1] A snapshot's last term does not affect the server's current term or vote."""
    n1 = member(1, term=7, voted_for=N3)
    n1.receives(N2, install(7, BIG))
    assert n1.kept.hard_state == HardState(Term(7), N3, THREE)


def test_an_installed_snapshot_counts_in_votes() -> None:
    """[SNAP-6] [VOTE-3] A server denies its vote to a candidate whose log is behind the installed snapshot."""
    n1 = member(1, term=2)
    n1.receives(N2, install(2, BIG))
    n1.receives(N3, vote(3, last=(8, 2)))
    assert n1.sent_to(N3) == [denied(3)]


def test_snapshot_and_empty_log_are_one_write() -> None:
    """[SNAP-6] [PERSIST-1] The snapshot and the truncation are one atomic write, so a crash cannot leave old
    entries after it.
    """
    n1 = member(1, 1, 1, term=2)
    n1.slow = True
    n1.receives(N2, install(2, snapshot(2, 2)))
    chunks = (SnapshotChunk(snapshot(2, 2), 0, b"state"),)
    base = LogBase(Index(2), Term(2))
    assert n1.writes == [Write(1, None, snapshot(2, 2), Index(3), (), base, chunks=chunks)]


def test_entries_that_follow_an_undurable_snapshot_wait_for_it() -> None:
    """[SNAP-4] [COMMIT-3] The state machine gets a snapshot before the entries that follow it, even if they all
    arrive together.
    """
    n1 = member(1, term=2)
    n1.slow = True
    n1.receives(N2, install(2, BIG), append(2, command(10, 2), prev=(9, 2), commit=10))
    before = (n1.applied[:], n1.sent_to(N2))
    n1.fsync(1)
    between = n1.applied[:]
    n1.fsync()
    assert (before, between) == (([], []), [Restored(BIG)])
    assert n1.applied == [Restored(BIG), Committed(Index(10), (command(10, 2),), {})]


def test_a_newer_snapshot_may_overtake_one_that_is_not_durable_yet() -> None:
    """[SNAP-4] [SNAP-6] If a second snapshot arrives before the first is durable, the state machine restores
    only the second.
    """
    n1 = member(1, term=2)
    n1.slow = True
    later = snapshot(20, 2, b"later")
    n1.receives(N2, install(2, BIG), install(2, later))
    n1.fsync(1)
    between = (n1.applied[:], n1.sent_to(N2))
    n1.fsync()
    assert between == ([], [installed(2, 9, 10)])
    assert (n1.applied, n1.sent_to(N2), n1.restarted().raft.log.last_index) == (
        [Restored(later)],
        [installed(2, 20, 5)],
        20,
    )


def test_a_snapshot_in_progress_maintains_leadership() -> None:
    """[ELECT-2] Each snapshot chunk from the current leader restarts the election timer."""
    n1 = member(1, term=2)
    for offset in range(0, 10, 2):
        n1.receives(N2, install(2, BIG, offset=offset, length=2))
        n1.wait(ELECTION - 1)
    assert (n1.role, n1.kept.snapshot) == (Role.FOLLOWER, BIG)
