"""How a server compacts its log, and how a leader sends snapshots (paper §7)."""

from collections.abc import Callable

import pytest

from casty.raft.events import ChunkLoaded, Restored, Role, SnapshotTaken
from casty.raft.log import ENTRY_OVERHEAD
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest, Message
from casty.raft.options import Options
from casty.raft.types import Index, ServerId
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, leader, member, sent, steady
from tests.raft.shorthand import (
    ELECTION,
    HEARTBEAT,
    N2,
    N3,
    append,
    command,
    granted,
    install,
    installed,
    no,
    server,
    snapshot,
    vote,
    wants,
    yes,
)

# --------------------------------------------------------------------------------------------------- compacting


def test_a_compaction_changes_no_index_term_or_vote() -> None:
    """[SNAP-9]"""
    n1 = steady(1, 1)
    before = (n1.raft.status().last_log_index, n1.raft.status().last_log_term, n1.kept.hard_state, n1.commit)
    n1.compacts(snapshot(3, 2))
    after = (n1.raft.status().last_log_index, n1.raft.status().last_log_term, n1.kept.hard_state, n1.commit)
    assert (before, n1.terms, n1.kept.snapshot) == (after, (), snapshot(3, 2))


def test_the_entries_after_the_snapshot_stay() -> None:
    """[SNAP-9] [COMMIT-3] Compaction discards only entries that have been applied."""
    n1 = steady(1, 1, 1)
    n1.compacts(snapshot(2, 1))
    assert (n1.terms, n1.restarted().terms, n1.restarted().applied) == (
        (1, 2),
        (1, 2),
        [Restored(snapshot(2, 1))],
    )


@pytest.mark.parametrize("index", [4, 5, 99])
def test_unapplied_entries_cannot_be_compacted(index: int) -> None:
    """[SNAP-9]"""
    n1 = steady(1, 1)
    n1.proposes(b"x", b"y")
    n1.compacts(snapshot(index, 2))
    assert (n1.terms, n1.kept.snapshot) == ((1, 1, 2, 2, 2), None)


@pytest.mark.parametrize("index", [1, 2])
def test_older_local_snapshot_is_not_used(index: int) -> None:
    """[SNAP-9] A local snapshot is discarded if a newer one arrived while it was being serialized."""
    n1 = member(1, 1, after=snapshot(3, 1, b"newer"))
    n1.compacts(snapshot(index, 1, b"older"))
    assert n1.kept.snapshot == snapshot(3, 1, b"newer")


def test_a_second_snapshot_of_the_same_state_replaces_the_first() -> None:
    """[STORE-28] A snapshot can be replaced by another at the same index, which repairs a damaged one."""
    n1 = member(1, 1, after=snapshot(3, 1, b"damaged"))
    n1.compacts(snapshot(3, 1, b"intact"))
    assert (n1.kept.snapshot, n1.terms) == (snapshot(3, 1, b"intact"), (1, 1))


def test_local_snapshot_is_discarded_if_the_leaders_snapshot_supersedes_it() -> None:
    """[SNAP-9] [SNAP-6] A local snapshot is discarded if the leader's snapshot replaced the log while it was
    being saved.
    """
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    n1.slow = True
    n1.receives(N2, install(1, snapshot(9, 1)))
    n1.compacts(snapshot(3, 1))
    n1.fsync()
    assert (n1.kept.snapshot, n1.raft.log.last_index) == (snapshot(9, 1), 9)


def test_compaction_is_a_single_write() -> None:
    """[SNAP-9] The snapshot is stored and its entries are discarded in one atomic write."""
    n1 = steady(1, 1)
    n1.slow = True
    n1.compacts(snapshot(2, 1))
    assert [(w.snapshot, w.first_index, w.entries) for w in n1.writes] == [(snapshot(2, 1), None, ())]
    assert n1.restarted().terms == (1, 1, 2)


def test_entries_written_before_a_compaction_and_after_it_stay_in_order() -> None:
    """[SNAP-9] Writes reach the disk in order, so entries are discarded only once their snapshot is durable."""
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"before")
    n1.compacts(snapshot(2, 2))
    n1.proposes(b"after")
    n1.fsync()
    assert (n1.kept.snapshot, [entry.data for entry in n1.kept.entries]) == (
        snapshot(2, 2),
        [b"before", b"after"],
    )


def test_indexes_continue_after_compaction() -> None:
    """[SNAP-9] [LEADER-2] After compaction, the next entry's index follows the last one rather than restarting
    at 1.
    """
    n1 = steady(1, 1)
    n1.compacts(snapshot(3, 2))
    n1.proposes(b"x")
    (request,) = n1.appends(N2)
    assert (request.prev_log_index, request.prev_log_term, request.entries[0].data) == (3, 2, b"x")


def test_votes_are_compared_with_the_snapshot_after_a_compaction() -> None:
    """[SNAP-9] [VOTE-3] A voter with an empty log compares the candidate's log with its snapshot's last index
    and term.
    """
    n1 = member(1, 2)
    n1.receives(N2, append(2, prev=(2, 2), commit=2))
    n1.compacts(snapshot(2, 2))
    n1.clear_outbox()
    n1.receives(N2, vote(3, last=(1, 2), seq=1))
    n1.receives(N3, vote(3, last=(2, 2), seq=2))
    assert [m.message for m in n1.outbox][1:] == [granted(3, seq=2)]


# ------------------------------------------------------------------------------------ for those who fell behind


def compacted(data: bytes = b"0123456789", chunk: int = 4, kept: int = 1000) -> Server:
    """Return a leader that has compacted its log up to index 4 and has begun to send n2 its snapshot.

    n3 is up to date. If the snapshot has several chunks, n2 has already asked for the first one.
    """
    n1 = leader(1, 1, 1, options=Options(expected_size=3, chunk_bytes_max=chunk, kept_bytes_max=kept))
    (probe,) = n1.appends(N2)
    acknowledge(n1, N3)
    n1.compacts(snapshot(4, 2, data))
    n1.receives(N2, no(probe, hint=(1, None)))
    if len(data) > chunk:
        (question,) = chunks(n1)
        n1.receives(N2, yes(question))
    return n1


def chunks(n1: Server, peer: ServerId = N2) -> list[InstallSnapshotRequest]:
    """Take the messages sent to `peer`, and return the InstallSnapshot requests among them."""
    return [message for message in n1.sent_to(peer) if isinstance(message, InstallSnapshotRequest)]


def transfer(n1: Server) -> list[InstallSnapshotRequest]:
    """Acknowledge snapshot chunks as n2 until the transfer ends, and return all of the chunks."""
    got: list[InstallSnapshotRequest] = []
    while new := chunks(n1):
        got += new
        n1.receives(N2, yes(new[-1]))
    return got


def test_a_follower_whose_entries_are_gone_gets_the_snapshot() -> None:
    """[SNAP-8] The paper states: "the leader must occasionally send snapshots to followers that lag behind"
    (Raft paper, §7).
    """
    (first,) = chunks(compacted())
    whole = snapshot(4, 2, b"0123456789")
    assert first == install(2, whole, length=4, seq=first.seq)


def test_snapshot_is_sent_one_chunk_at_a_time() -> None:
    """[SNAP-8] Each chunk carries its offset, and only the last one has `done` set (Raft paper, Figure 13)."""
    got = transfer(compacted())
    assert [(c.offset, c.data, c.done) for c in got] == [
        (0, b"0123", False),
        (4, b"4567", False),
        (8, b"89", True),
    ]


def test_snapshot_chunks_carry_the_founding_members_and_configuration() -> None:
    """[FORM-6] Every snapshot chunk carries the cluster's founding members and its configuration."""
    whole = snapshot(4, 2)
    sent_along = {(c.members, c.configuration) for c in transfer(compacted())}
    assert sent_along == {(whole.origin, whole.configuration)}


def test_leader_sends_later_entries_once_a_snapshot_is_installed() -> None:
    """[SNAP-8] Once a snapshot is installed, the leader sends the following entries at once,
    without probing.
    """
    n1 = compacted(chunk=100)
    (only_chunk,) = chunks(n1)
    n1.proposes(b"x")
    n1.sent_to(N2)
    n1.receives(N2, yes(only_chunk))
    assert sent(n1) == [(4, 1)]


def test_heartbeats_continue_during_a_transfer() -> None:
    """[SNAP-8] Heartbeats continue during a snapshot transfer, and do not refer to entries that the follower
    lacks.
    """
    n1 = compacted()
    n1.clear_outbox()
    n1.tick()
    acknowledge(n1, N3)
    (beat,) = n1.appends(N2)
    assert (beat.prev_log_index, beat.prev_log_term, beat.entries) == (0, 0, ())


def test_the_answer_to_a_heartbeat_does_not_disturb_a_transfer() -> None:
    """[SNAP-8] [LEADER-5] Neither accepting nor rejecting a heartbeat affects a snapshot transfer
    in progress.
    """
    n1 = compacted()
    n1.clear_outbox()
    for answer in (yes, no):
        n1.tick()
        acknowledge(n1, N3)
        (beat,) = n1.appends(N2)
        n1.receives(N2, answer(beat))
    assert n1.sent_to(N2) == []


def test_a_chunk_that_is_not_answered_is_sent_again() -> None:
    """[SNAP-8] The leader resends an unanswered chunk after two election timeouts, not with every heartbeat."""
    n1 = compacted()
    (first,) = chunks(n1)
    times: list[int] = []
    start = n1.now
    while len(times) < 2:
        n1.tick()
        acknowledge(n1, N3)
        times += [n1.now - start for chunk in chunks(n1) if chunk.offset == first.offset]
    assert 2 * ELECTION <= times[0] <= 2 * ELECTION + HEARTBEAT
    assert times[1] - times[0] >= 2 * ELECTION


def test_snapshot_transfer_resumes_at_the_offset_the_follower_requests() -> None:
    """[SNAP-8] [SNAP-2] The leader resumes a snapshot transfer from the offset that the follower asks for."""
    n1 = compacted()
    n1.receives(N2, yes(chunks(n1)[0]))
    (second,) = chunks(n1)
    n1.receives(N2, wants(2, 4, 0, seq=second.seq))
    at_once = chunks(n1)
    again: list[InstallSnapshotRequest] = []
    while not again:
        n1.tick()
        acknowledge(n1, N3)
        again = chunks(n1)
    assert (at_once, [chunk.offset for chunk in again]) == ([], [0])


NO_ANSWERS: dict[str, Callable[[int], Message]] = {
    "another snapshot": lambda seq: installed(2, 3, 10, seq=seq),
    "an earlier request": lambda seq: installed(2, 4, 10, seq=seq - 2),
    "a request that was never sent": lambda seq: installed(2, 4, 10, seq=seq + 1000),
    "another term": lambda seq: installed(1, 4, 10, seq=seq),
    "a byte beyond the end": lambda seq: wants(2, 4, 11, seq=seq),
    "a byte far beyond the end": lambda seq: wants(2, 4, 99, seq=seq),
}


@pytest.mark.parametrize("answer", NO_ANSWERS.values(), ids=NO_ANSWERS)
def test_mismatched_snapshot_response_is_ignored(answer: Callable[[int], Message]) -> None:
    """[TERM-3] [LEADER-6] [SNAP-8] The leader ignores a snapshot response that matches no pending request or
    makes an impossible claim.
    """
    n1 = compacted()
    (first,) = chunks(n1)
    n1.receives(N2, answer(first.seq))
    n1.proposes(b"x")
    assert n1.sent_to(N2) == []


def test_unsolicited_snapshot_response_is_ignored() -> None:
    """[TERM-3] An unsolicited snapshot response does not make the leader go back to earlier entries."""
    n1 = steady(1, 1)
    n1.receives(N2, installed(2, 2, 5), wants(2, 2, 0))
    n1.proposes(b"x")
    assert sent(n1) == [(3, 1)]


def test_an_installed_snapshot_counts_as_acknowledged() -> None:
    """[SNAP-8] [COMMIT-1] Installing a snapshot acknowledges the log up to its last index, and later entries
    count as usual.
    """
    n1 = compacted(chunk=100)
    n1.disconnects(N3)
    transfer(n1)
    n1.proposes(b"x")
    acknowledge(n1, N2)
    assert n1.commit == 5


@pytest.mark.parametrize(("kept", "snapshots", "entries"), [(1000, {4}, [(4, 1)]), (1, {4, 5}, [])])
def test_a_transfer_survives_a_newer_compaction(
    kept: int, snapshots: set[int], entries: list[tuple[int, int]]
) -> None:
    """[SNAP-8] A transfer continues with its original snapshot after the leader takes a newer one.

    The leader retains a bounded number of later entries, so that it need not send the newer snapshot too.
    """
    n1 = compacted(kept=kept)
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.proposes(b"x")
    acknowledge(n1, N3)
    n1.compacts(snapshot(5, 2, b"newer state"))
    n1.receives(N2, *(yes(chunk) for chunk in chunks(n1)))
    (last,) = chunks(n1)
    assert last.done
    n1.receives(N2, yes(last))
    said = n1.sent_to(N2)
    begun = {m.last_included_index for m in said if isinstance(m, InstallSnapshotRequest)}
    requests = [m for m in said if isinstance(m, AppendEntriesRequest) and m.entries]
    assert {4} | begun == snapshots
    assert [(m.prev_log_index, len(m.entries)) for m in requests] == entries


def test_a_follower_that_gets_a_snapshot_is_caught_up_however_often_the_leader_compacts() -> None:
    """[SNAP-8] [SNAP-9] A follower catches up even if a snapshot transfer takes longer than the interval
    between snapshots.
    """
    n1 = compacted()
    for index in range(5, 25):
        new = chunks(n1)
        n1.proposes(b"x")
        acknowledge(n1, N3)
        n1.compacts(snapshot(index, 2, b"0123456789"))
        n1.receives(N2, *(yes(chunk) for chunk in new))
        if not new:
            acknowledge(n1, N2)
    assert n1.raft._state.log.base_index == 24
    n1.proposes(b"y")
    assert sent(n1) == [(24, 1)]


def test_a_transfer_begins_again_on_a_new_connection() -> None:
    """[SNAP-8] [LEADER-7] The leader forgets in-flight snapshot chunks when their connection closes."""
    n1 = compacted()
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.clear_outbox()
    n1.disconnects(N2)
    n1.connects(N2, boot=b"boot 2")
    probe = n1.sent_to(N2)
    assert [m.offset for m in probe if isinstance(m, InstallSnapshotRequest)] == [0]


def test_compacted_leader_sends_no_snapshot_to_an_up_to_date_follower() -> None:
    """[SNAP-8] [LEADER-5] The leader can match a follower's log against the last entry of its snapshot."""
    n1 = leader(1, 1, after=snapshot(4, 1))
    (probe,) = n1.appends(N2)
    n1.receives(N2, no(probe, hint=(5, None)))
    assert sent(n1) == [(4, 3)]


def test_a_compacted_leader_without_an_entry_sends_its_snapshot_to_an_empty_follower() -> None:
    """[SNAP-8] The leader can send its snapshot without first appending a new entry."""
    n1 = steady(1)
    n1.compacts(snapshot(2, 2))
    reborn = server(2, store=9)
    n1.connects(reborn)
    (probe,) = n1.appends(reborn)
    n1.receives(reborn, no(probe, hint=(1, None)))
    assert [chunk.offset for chunk in chunks(n1, reborn)] == [0]


def test_taking_a_snapshot_does_not_block_the_leader() -> None:
    """[SNAP-9] The core does not serialize the state machine. It only receives an event when a snapshot is
    complete.
    """
    n1 = steady(1)
    n1.compacts(snapshot(2, 2, bytes(1 << 20)))
    n1.tick()
    assert (n1.role, len(n1.appends(N2)), n1.raft.log.last_index) == (Role.LEADER, 1, 2)


def test_follower_compacts_its_own_log() -> None:
    """[SNAP-9] Each server takes snapshots independently of the leader (Raft paper, §7)."""
    n1 = member(1, 1)
    n1.receives(N2, append(1, prev=(2, 1), commit=2))
    n1.compacts(snapshot(2, 1))
    n1.receives(N2, append(1, command(3, 1), prev=(2, 1), commit=3))
    assert (n1.terms, n1.applied_data[-1], n1.kept.snapshot) == ((1,), b"3@1", snapshot(2, 1))


# ------------------------------------------------------------------------------------------------- what is kept


def keeping(entries: int, kept_bytes: int = 1 << 20) -> Options:
    return Options(expected_size=3, kept_entries=entries, kept_bytes_max=kept_bytes, chunk_bytes_max=4)


def test_a_follower_that_lacks_a_few_entries_gets_them_and_no_snapshot() -> None:
    """[SNAP-13] The leader retains the last few entries that its snapshot covers, even across a restart."""
    n1 = steady(1, 1, options=keeping(2))
    n1.disconnects(N2)
    n1.proposes(b"x", b"y")
    acknowledge(n1, N3)
    n1.compacts(snapshot(5, 2))
    n1.clear_outbox()
    n1.connects(N2)
    assert [(r.prev_log_index, len(r.entries)) for r in n1.appends(N2)] == [(3, 2)]
    assert (n1.terms, n1.restarted().terms, n1.restarted().commit) == ((2, 2), (2, 2), 5)


@pytest.mark.parametrize(
    ("data", "options", "kept"),
    [
        (b"", keeping(0), 0),
        (b"", keeping(3), 3),
        (b"", keeping(99), 5),
        (b"", keeping(99, kept_bytes=2 * (ENTRY_OVERHEAD + 1)), 2),
        (bytes(2 * (ENTRY_OVERHEAD + 1)), keeping(0), 0),
        (bytes(2 * (ENTRY_OVERHEAD + 1)), keeping(1), 2),
        (bytes(2 * (ENTRY_OVERHEAD + 1)), keeping(3), 3),
    ],
    ids=[
        "none",
        "so many",
        "all there are",
        "not too large",
        "never any",
        "smaller than it",
        "so many or more",
    ],
)
def test_retained_entries_depend_on_count_and_snapshot_size(data: bytes, options: Options, kept: int) -> None:
    """[SNAP-13] Entries that are smaller in total than the snapshot are retained for a follower that lacks
    them, because they are cheaper to send.
    """
    n1 = steady(1, options=options)
    n1.proposes(b"a", b"b", b"c")
    acknowledge(n1, N2)
    n1.compacts(snapshot(5, 2, data))
    assert (len(n1.terms), n1.raft.log.last_index) == (kept, 5)


@pytest.mark.parametrize(
    ("needed_from", "keeps_entries", "kept"),
    [(None, True, 1), (6, True, 1), (4, True, 2), (0, True, 3), (0, False, 0)],
    ids=["no archive", "all archived", "archive lags", "never more than the snapshot", "disk nearly full"],
)
def test_sole_member_retains_extra_entries_only_if_they_are_needed(
    needed_from: int | None, keeps_entries: bool, kept: int
) -> None:
    """[SNAP-13] The snapshot is as large as three entries."""
    n1 = member(1, size=1, options=Options(expected_size=1, kept_entries=1))
    n1.tick()
    n1.proposes(b"a", b"b", b"c")
    taken = snapshot(5, 2, bytes(3 * (ENTRY_OVERHEAD + 1)))
    n1.step(SnapshotTaken(taken, keeps_entries, None if needed_from is None else Index(needed_from)))
    assert (len(n1.terms), n1.raft.log.last_index) == (kept, 5)


@pytest.mark.parametrize("lag", range(4))
def test_leader_retains_only_the_entries_that_its_slowest_follower_lacks(lag: int) -> None:
    """[SNAP-13] The whole log is smaller than the snapshot."""
    n1 = steady(1, options=keeping(1))
    for index in (3, 4, 5):
        n1.proposes(b"a")
        if index <= 5 - lag:
            acknowledge(n1, N2, N3)
        else:
            acknowledge(n1, N2)
    n1.compacts(snapshot(5, 2, bytes(10_000)))
    assert len(n1.terms) == max(1, lag)


def test_slow_follower_needs_only_one_snapshot() -> None:
    """[SNAP-13] The leader keeps compacting during the transfer, and while the follower replays the log."""
    n1 = steady(1, options=Options(expected_size=3, kept_entries=1))

    def write_and_compact(snapshot_bytes: int) -> None:
        n1.proposes(b"x", b"y")
        acknowledge(n1, N3)
        n1.compacts(snapshot(n1.commit, 2, bytes(snapshot_bytes)))

    n1.disconnects(N2)
    write_and_compact(1)
    n1.clear_outbox()
    n1.connects(N2)
    (chunk,) = chunks(n1)
    write_and_compact(10_000)
    n1.receives(N2, yes(chunk))
    n1.disconnects(N2)
    write_and_compact(10_000)
    n1.clear_outbox()
    n1.connects(N2)
    assert sent(n1) == [(4, 4)]


def test_entries_in_the_snapshot_are_not_applied_again_after_a_restart() -> None:
    """[SNAP-13] [COMMIT-3] After a restart, the state machine restores the snapshot and applies only the
    entries after it.
    """
    n1 = steady(1, options=keeping(99))
    n1.proposes(b"a", b"b")
    acknowledge(n1, N2, N3)
    n1.compacts(snapshot(3, 2))
    again = n1.restarted()
    again.receives(N2, append(3, prev=(4, 2), commit=4))
    assert (again.applied[0], again.applied_data) == (Restored(snapshot(3, 2)), [b"b"])


def test_a_transfer_continues_after_a_lost_connection() -> None:
    """[SNAP-12] After a reconnect, the leader resumes the same snapshot at the offset that the follower asks
    for.
    """
    n1 = compacted()
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.disconnects(N2)
    n1.proposes(b"x")
    acknowledge(n1, N3)
    n1.compacts(snapshot(5, 2, b"newer state"))
    n1.clear_outbox()
    n1.connects(N2)
    (question,) = chunks(n1)
    n1.receives(N2, wants(2, 4, 4, seq=question.seq))
    (following,) = chunks(n1)
    assert (question.last_included_index, question.data) == (4, b"")
    assert (following.last_included_index, following.offset, following.data) == (4, 4, b"4567")


def test_single_chunk_snapshot_is_sent_without_querying_the_offset() -> None:
    """[SNAP-12] The leader does not ask for a resume offset if the snapshot fits in one chunk."""
    (first,) = chunks(compacted(chunk=100))
    assert (first.data, first.done) == (b"0123456789", True)


def test_a_chunk_is_sent_when_the_disk_has_read_it() -> None:
    """[SNAP-8] The leader reads each chunk from disk once rather than keeping it in memory, and sends
    heartbeats meanwhile.
    """
    n1 = compacted()
    n1.reads_slowly = True
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.tick()
    assert [(load.to, load.offset, load.size) for load in n1.chunk_loads] == [(N2, 4, 4)]
    assert (chunks(n1), n1.raft.status().role) == ([], Role.LEADER)
    n1.load()
    assert [(chunk.offset, chunk.data) for chunk in chunks(n1)] == [(4, b"4567")]


def test_a_chunk_that_was_read_too_late_is_not_sent() -> None:
    """[SNAP-12] A chunk is dropped if the follower has disconnected or needs a different one by the time it is
    read.
    """
    n1 = compacted()
    n1.reads_slowly = True
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.disconnects(N2)
    n1.load()
    assert chunks(n1) == []


def test_a_snapshot_is_kept_as_long_as_it_is_sent() -> None:
    """[SNAP-12] The write of a newer snapshot tells the storage to keep the one that is still being sent."""
    n1 = compacted()
    first = snapshot(4, 2, b"0123456789")
    n1.slow = True
    n1.proposes(b"x")
    acknowledge(n1, N3)
    n1.fsync()
    n1.compacts(snapshot(5, 2, b"newer"))
    assert n1.writes[-1].kept == (first,)
    n1.fsync()
    n1.slow = False
    transfer(n1)
    n1.proposes(b"y")
    acknowledge(n1, N3)
    n1.slow = True
    n1.compacts(snapshot(6, 2, b"newest"))
    assert not n1.writes[-1].kept


def test_a_transfer_begins_again_if_its_snapshot_is_gone() -> None:
    """[SNAP-8] If the snapshot being sent is gone, the transfer restarts with the latest one."""
    n1 = compacted()
    n1.reads_slowly = True
    n1.receives(N2, yes(chunks(n1)[0]))
    n1.proposes(b"x")
    acknowledge(n1, N3)
    n1.compacts(snapshot(5, 2, b"newer state"))
    n1.step(ChunkLoaded(n1.chunk_loads.pop(), None))
    (question,) = chunks(n1)
    assert (question.last_included_index, question.data) == (5, b"")
