"""Slow links: out-of-band heartbeats, large snapshot chunks, and pre-vote rounds that overlap."""

import pytest

from casty.raft.events import ReadIndex, ReadRequested, Role, Route
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest, VoteRequest
from casty.raft.options import Options
from casty.raft.progress import INFLIGHT_REMEMBERED
from casty.raft.types import Index, Millis, ServerId
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, leader, member, only, pre_votes, steady
from tests.raft.shorthand import ELECTION, HEARTBEAT, N1, N2, N3, append, no, pre_vote, snapshot, yes

LINK_BYTES = Options(expected_size=3).slow_link_bytes
LARGE = bytes(3 * LINK_BYTES)
"""A command that needs three election timeouts on the slowest supported link."""


def out_of_band(n1: Server, peer: ServerId = N2) -> list[AppendEntriesRequest]:
    """Remove and return the out-of-band heartbeats to `peer`. Its other messages stay in the outbox."""
    taken = [each for each in n1.outbox if each.to == peer and each.via is Route.OUT_OF_BAND]
    n1.outbox = [each for each in n1.outbox if each not in taken]
    return [each.message for each in taken if isinstance(each.message, AppendEntriesRequest)]


def answer_out_of_band(n1: Server, ms: int) -> None:
    """Let `ms` pass, during which n2 answers every out-of-band heartbeat and no other request arrives."""
    for _ in range(ms // 100):
        n1.wait(100)
        for heartbeat in out_of_band(n1):
            n1.receives(N2, yes(heartbeat))


# ------------------------------------------------------------------------------------- out-of-band heartbeats


@pytest.mark.parametrize(("size", "count"), [(LINK_BYTES // 4, 0), (LINK_BYTES // 2, 1)])
def test_heartbeat_goes_out_of_band_only_behind_much_data(size: int, count: int) -> None:
    """[LEADER-14] [LEADER-1] The extra heartbeat names index 0, and the ordinary one is still sent."""
    n1 = steady(1)
    n1.proposes(bytes(size))
    n1.clear_outbox()
    n1.wait(HEARTBEAT)
    extra = [(each.prev_log_index, each.entries, each.leader_commit) for each in out_of_band(n1)]
    assert extra == [(0, (), n1.commit)] * count
    assert [each.prev_log_index for each in n1.appends(N2)] == [3]


def test_out_of_band_answers_keep_the_quorum_but_commit_nothing() -> None:
    """[LEADER-14] [LEADER-4] [PEER-6] An answer for index 0 acknowledges none of the earlier requests."""
    n1 = steady(1)
    n1.proposes(LARGE)
    answer_out_of_band(n1, 4 * ELECTION)
    assert (n1.role, n1.commit) == (Role.LEADER, 2)
    acknowledge(n1, N2)
    assert n1.commit == 3


def test_out_of_band_answer_does_not_raise_the_match_index_whatever_it_claims() -> None:
    """[LEADER-14] [LEADER-6]"""
    n1 = steady(1)
    n1.proposes(LARGE)
    n1.wait(HEARTBEAT)
    (heartbeat,) = out_of_band(n1)
    n1.receives(N2, yes(heartbeat, upto=3))
    assert n1.commit == 2


def test_follower_commits_nothing_because_of_a_heartbeat_for_index_0() -> None:
    """[LEADER-14] [APPEND-5] The follower's own entries may differ from those that the leader has committed."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(2, commit=3))
    assert (n1.commit, n1.raft.leader_commit) == (0, 3)


@pytest.mark.parametrize("size_in_timeouts", [1, 3, 100])
def test_leader_steps_down_if_only_out_of_band_heartbeats_arrive(size_in_timeouts: int) -> None:
    """[LEADER-14] [LEADER-4] The leader waits as long as the oldest request needs on the slowest link."""
    n1 = steady(1)
    n1.proposes(bytes(size_in_timeouts * LINK_BYTES))
    answer_out_of_band(n1, (size_in_timeouts + 2) * ELECTION)
    roles = [n1.role]
    answer_out_of_band(n1, ELECTION + HEARTBEAT)
    roles.append(n1.role)
    assert roles == [Role.LEADER, Role.FOLLOWER]


def test_out_of_band_heartbeats_continue_while_the_follower_stores_more() -> None:
    """[LEADER-14] Each acknowledged request gives the next one its own time to arrive."""
    n1 = steady(1)
    n1.proposes(*[LARGE] * 5)
    for request in n1.appends(N2):
        answer_out_of_band(n1, 3 * ELECTION)
        n1.receives(N2, yes(request))
    assert (n1.role, n1.commit) == (Role.LEADER, 7)


def test_entry_is_committed_although_hundreds_of_heartbeats_have_queued_up_behind_it() -> None:
    """[LEADER-14] The leader tracks a limited number of requests, and forgets heartbeats before entries."""
    n1 = steady(1)
    n1.proposes(bytes(100 * LINK_BYTES))
    (request,) = n1.appends(N2)
    answer_out_of_band(n1, 100 * ELECTION)
    assert len(n1.appends(N2)) > INFLIGHT_REMEMBERED
    n1.receives(N2, yes(request))
    assert n1.commit == 3


def test_read_is_confirmed_without_waiting_for_a_large_entry() -> None:
    """[LEADER-14] [READ-2] Only a heartbeat that was sent after the read arrived confirms it."""
    n1 = steady(1)
    n1.proposes(LARGE)
    n1.wait(HEARTBEAT)
    (earlier,) = out_of_band(n1)
    n1.clear_outbox()
    n1.step(ReadRequested("read"))
    (later,) = out_of_band(n1)
    assert n1.appends(N2) == []
    n1.receives(N2, yes(earlier))
    assert n1.reads == []
    n1.receives(N2, yes(later))
    assert n1.reads == [ReadIndex("read", Index(2))]


def test_read_does_not_wait_for_a_large_entry_that_is_proposed_in_the_same_step() -> None:
    """[LEADER-14] [READ-2]"""
    n1 = steady(1)
    n1.raft.step(ReadRequested("read"), Millis(n1.now))
    n1.proposes(LARGE)
    (heartbeat,) = out_of_band(n1)
    n1.receives(N2, yes(heartbeat))
    assert n1.reads == [ReadIndex("read", Index(2))]


@pytest.mark.parametrize("boot", [b"boot 1", b"boot 2"])
def test_no_heartbeat_overtakes_the_first_request_on_a_new_connection(boot: bytes) -> None:
    """[LEADER-10] [LEADER-14] A follower that restarted on stale data must not confirm a read.

    Without a restart, a connection that stalls at every large request must not keep the leader in office.
    """
    n1 = steady(1)
    n1.disconnects(N2)
    n1.proposes(LARGE)
    n1.connects(N2, boot=boot)
    n1.step(ReadRequested("read"))
    n1.wait(HEARTBEAT)
    assert out_of_band(n1) == []
    acknowledge(n1, N2)
    n1.proposes(LARGE)
    n1.wait(HEARTBEAT)
    assert out_of_band(n1) != []


def test_first_connection_to_a_follower_needs_no_check() -> None:
    """[LEADER-14] A follower that has acknowledged nothing in this term cannot be found to have lost data."""
    n1 = member(1)
    n1.disconnects(N2)
    elect(n1)
    for _ in range(5 * ELECTION // HEARTBEAT):
        n1.wait(HEARTBEAT)
        acknowledge(n1, N3)
    n1.proposes(LARGE)
    n1.connects(N2)
    n1.wait(HEARTBEAT)
    assert out_of_band(n1) != []


# ------------------------------------------------------------------------------------------ snapshot chunks


def sending_large_chunk() -> tuple[Server, InstallSnapshotRequest]:
    """Return a leader that has just sent n2 the first of several large snapshot chunks, and that chunk."""
    options = Options(expected_size=3, chunk_bytes_max=len(LARGE))
    n1 = leader(after=snapshot(9, 1, LARGE * 3), options=options)
    (probe,) = n1.appends(N2)
    n1.receives(N2, no(probe, hint=(1, None)))
    n1.receives(N2, yes(only(n1.sent_to(N2), InstallSnapshotRequest)))
    chunk = only(n1.sent_to(N2), InstallSnapshotRequest)
    assert chunk.data == LARGE
    return n1, chunk


def wait_with_quorum(n1: Server, ms: int) -> None:
    """Let `ms` pass, during which n3 answers every request and n2 every out-of-band heartbeat."""
    for _ in range(ms // 100):
        answer_out_of_band(n1, 100)
        acknowledge(n1, N3)


def pending_chunks(n1: Server) -> list[int]:
    """Return the offsets of the snapshot chunks in the outbox."""
    return [each.message.offset for each in n1.outbox if isinstance(each.message, InstallSnapshotRequest)]


def test_large_chunk_is_not_sent_again_while_it_may_be_on_its_way() -> None:
    """[SNAP-16] An answer to an out-of-band heartbeat says nothing about the chunk."""
    n1, chunk = sending_large_chunk()
    wait_with_quorum(n1, 10 * ELECTION)
    assert pending_chunks(n1) == []
    n1.receives(N2, yes(chunk))
    assert pending_chunks(n1) == [len(LARGE)]


def test_large_chunk_is_sent_again_two_timeouts_after_a_later_request_is_answered() -> None:
    """[SNAP-16] [APPEND-8] Until then, the chunk's own answer may be waiting for the follower's disk."""
    n1, _ = sending_large_chunk()
    wait_with_quorum(n1, 5 * ELECTION)
    acknowledge(n1, N2)
    wait_with_quorum(n1, 2 * ELECTION - 100)
    assert pending_chunks(n1) == []
    wait_with_quorum(n1, 100 + HEARTBEAT)
    assert pending_chunks(n1) == [0]


def test_answer_to_an_earlier_heartbeat_does_not_start_the_timeout_of_a_chunk() -> None:
    """[SNAP-16]"""
    n1, first = sending_large_chunk()
    wait_with_quorum(n1, ELECTION)
    heartbeats = n1.appends(N2)
    n1.receives(N2, yes(first))
    n1.receives(N2, *map(yes, heartbeats))
    wait_with_quorum(n1, 5 * ELECTION)
    assert pending_chunks(n1) == [len(LARGE)]


def test_follower_that_receives_a_snapshot_keeps_the_leader_in_office() -> None:
    """[LEADER-14] [LEADER-4] n3 is silent, and each chunk to n2 needs three election timeouts."""
    n1, chunk = sending_large_chunk()
    for _ in range(2):
        answer_out_of_band(n1, 3 * ELECTION)
        n1.receives(N2, yes(chunk))
        chunk = only(n1.sent_to(N2), InstallSnapshotRequest)
    answer_out_of_band(n1, 3 * ELECTION)
    assert n1.role is Role.LEADER


# ------------------------------------------------------------------------------------------------ elections


@pytest.mark.parametrize(
    ("rival", "rival_last", "campaigns"),
    [(N1, (2, 1), False), (N3, (2, 1), True), (N1, (1, 1), True)],
    ids=["lower id", "higher id", "lower id with an older log"],
)
def test_pre_candidate_abandons_its_round_if_it_grants_a_pre_vote_to_a_lower_id(
    rival: ServerId, rival_last: tuple[int, int], campaigns: bool
) -> None:
    """[PREVOTE-1] If both rounds succeeded, both servers would vote for themselves."""
    n2 = member(1, 1, me=N2)
    request = pre_votes(n2, rival)
    n2.receives(rival, pre_vote(1, last=rival_last))
    n2.receives(rival, yes(request))
    assert any(isinstance(message, VoteRequest) for message in n2.sent_to(rival)) == campaigns


def test_server_abandons_one_round_in_each_term() -> None:
    """[PREVOTE-1] A lower id that keeps asking for pre-votes, but cannot win, does not block elections."""
    n2 = member(1, 1, me=N2)
    terms: list[int] = []
    for _ in range(4):
        n2.clear_outbox()
        request = pre_votes(n2, N1)
        n2.receives(N1, pre_vote(n2.term, last=(2, 1)))
        n2.receives(N1, yes(request))
        terms.append(n2.term)
    assert terms == [1, 2, 2, 3]


def test_server_that_abandons_its_round_does_not_report_the_old_leader_again() -> None:
    """[PREVOTE-1] Callers would be sent to a leader that has vanished."""
    n2 = member(1, 1, me=N2)
    n2.receives(N3, append(1, prev=(2, 1)))
    pre_votes(n2, N1)
    n2.receives(N1, pre_vote(1, last=(2, 1)))
    assert (n2.role, n2.raft.leader) == (Role.PRE_CANDIDATE, None)
