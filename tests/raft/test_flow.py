"""Flow control: a leader's limits on in-flight entries and pending proposals (spec LEADER-8)."""

import pytest

from casty.raft.log import ENTRY_OVERHEAD
from casty.raft.messages import AppendEntriesRequest, PreVoteRequest
from casty.raft.options import Options
from casty.raft.progress import INFLIGHT_REMEMBERED
from tests.raft.servers import acknowledge, leader, member, sent, steady
from tests.raft.shorthand import ELECTION, N2, N3, append, no, snapshot, yes


def test_sequence_numbers_are_never_reused() -> None:
    """[LEADER-8] A process never reuses a sequence number, for any receiver or kind of request."""
    n1 = steady(1)
    n1.proposes(*[b"x"] * 10)
    n1.wait(ELECTION)
    n1.receives(N2, append(9))
    n1.wait(3 * ELECTION)
    requests = [
        (m.to, m.message.seq) for m in n1.outbox if isinstance(m.message, AppendEntriesRequest | PreVoteRequest)
    ]
    assert len(requests) > 20
    assert len(set(requests)) == len(requests)


def test_entries_flow_without_waiting_for_answers() -> None:
    """[LEADER-8] [PERSIST-3] Once a follower's log is known to match, the leader pipelines new
    entries to it.
    """
    n1 = steady(1)
    n1.proposes(b"a", b"b", b"c")
    assert sent(n1) == [(2, 1), (3, 1), (4, 1)]


def test_leader_probes_for_divergence_one_request_at_a_time() -> None:
    """[LEADER-5] [LEADER-8] Until the logs are known to match, additional requests would only be rejected as
    well.
    """
    n1 = leader(1)
    n1.proposes(b"a", b"b")
    before = sent(n1)
    n1.tick()
    assert (before, sent(n1)) == ([(1, 1)], [(1, 0)])


def test_a_batch_stays_within_its_limit() -> None:
    """[LEADER-8] A request with more than one entry stays within `batch_bytes_max`."""
    n1 = steady(1, options=Options(expected_size=3, batch_bytes_max=3 * (100 + ENTRY_OVERHEAD)))
    n1.disconnects(N2)
    n1.proposes(*[bytes(100)] * 8)
    n1.connects(N2)
    (first,) = n1.appends(N2)
    n1.receives(N2, yes(first))
    assert [len(first.entries), *[count for _, count in sent(n1)]] == [3, 3, 2]


def test_command_larger_than_a_batch_is_sent_alone() -> None:
    """[LEADER-8] An entry that exceeds `batch_bytes_max` is sent in a request of its own."""
    n1 = steady(1, options=Options(expected_size=3, batch_bytes_max=1000))
    n1.disconnects(N2)
    n1.proposes(b"small", bytes(5000), b"small")
    n1.connects(N2)
    n1.receives(N2, yes(n1.appends(N2)[0]))
    assert sent(n1) == [(3, 1), (4, 1)]


def test_leader_limits_inflight_bytes_per_follower() -> None:
    """[LEADER-12] The leader limits the bytes in flight to a follower, and each acknowledgment frees its share
    of the window.
    """
    entry = 100 + ENTRY_OVERHEAD
    n1 = steady(1, options=Options(expected_size=3, batch_bytes_max=2 * entry, inflight_bytes_max=5 * entry))
    n1.proposes(*[bytes(100)] * 10)
    first = n1.appends(N2)
    n1.receives(N2, yes(first[0]))
    assert [len(r.entries) for r in first] == [1, 1, 1, 1, 1]
    assert [len(r.entries) for r in n1.appends(N2)] == [1]


def test_heartbeats_are_sent_while_the_window_is_full() -> None:
    """[LEADER-12] [LEADER-1] A slow follower must keep receiving heartbeats, or it would start an election."""
    n1 = steady(1, options=Options(expected_size=3, inflight_bytes_max=100))
    n1.proposes(bytes(100), bytes(100))
    before = sent(n1)
    n1.tick()
    assert (before, sent(n1)) == ([(2, 1)], [(3, 0)])


def test_entry_larger_than_the_window_is_sent_alone() -> None:
    """[LEADER-12] An entry that is larger than the in-flight window is sent on its own."""
    n1 = steady(1, options=Options(expected_size=3, inflight_bytes_max=100))
    n1.proposes(b"small", bytes(500), b"small")
    first = n1.appends(N2)
    n1.receives(N2, *map(yes, first))
    second = n1.appends(N2)
    n1.receives(N2, *map(yes, second))
    assert [[len(e.data) for r in some for e in r.entries] for some in (first, second, n1.appends(N2))] == [
        [5],
        [500],
        [5],
    ]


def test_a_lost_connection_empties_the_window() -> None:
    """[LEADER-12] [LEADER-7] After a reconnect, the leader forgets the requests that were in flight and sends
    their entries again.
    """
    n1 = steady(1, options=Options(expected_size=3, inflight_bytes_max=100))
    n1.proposes(bytes(100))
    n1.clear_outbox()
    n1.disconnects(N2)
    n1.connects(N2)
    assert [len(r.entries) for r in n1.appends(N2)] == [1]


def test_leader_limits_inflight_appends_to_unresponsive_follower() -> None:
    """[LEADER-8] The leader limits the number of requests in flight, and each response allows one more."""
    n1 = steady(1, options=Options(expected_size=3, inflight_requests_max=4))
    n1.proposes(*[b"x"] * 10)
    requests = n1.appends(N2)
    n1.receives(N2, yes(requests[0]))
    assert (len(requests), sent(n1)) == (4, [(6, 6)])


def test_a_full_pipeline_stops_no_heartbeat() -> None:
    """[LEADER-1] [LEADER-8] When the request window is full, heartbeats are still sent, without entries."""
    n1 = steady(1, options=Options(expected_size=3, inflight_requests_max=2))
    n1.proposes(*[b"x"] * 5)
    n1.clear_outbox()
    n1.tick()
    assert sent(n1) == [(4, 0)]


def test_commit_updates_are_coalesced_while_the_window_is_full() -> None:
    """[LEADER-8] [COMMIT-1] A follower with a full window gets one commit update when the window opens, rather
    than one for each commit.
    """
    n1 = steady(1, options=Options(expected_size=3, inflight_requests_max=4))
    for _ in range(10):
        n1.proposes(b"x")
        acknowledge(n1, N2)
    requests = n1.appends(N3)
    assert (len(requests), n1.commit) == (4, 12)
    n1.receives(N3, yes(requests[-1]))
    update = n1.appends(N3)[-1]
    assert (update.prev_log_index + len(update.entries), update.leader_commit) == (12, 12)


def test_a_follower_that_is_probed_is_not_sent_every_commit() -> None:
    """[LEADER-5] [LEADER-8] A follower that is being probed gets one request at a time, however often the
    others commit.
    """
    n1 = leader(1)
    n1.receives(N2, yes(n1.appends(N2)[0]))
    for _ in range(10):
        n1.proposes(b"x")
        acknowledge(n1, N2)
    assert (sent(n1, N3), n1.commit) == ([(1, 1)], 12)


def test_a_follower_that_gets_the_snapshot_is_not_sent_every_commit() -> None:
    """[LEADER-1] [SNAP-8] A follower that is receiving a snapshot gets heartbeats, but no commit updates that
    it could not use.
    """
    n1 = leader(1, 1, after=snapshot(9, 1))
    n1.receives(N2, yes(n1.appends(N2)[0]))
    n1.receives(N3, no(n1.appends(N3)[0], hint=(1, None)))
    n1.clear_outbox()
    for _ in range(10):
        n1.proposes(b"x")
        acknowledge(n1, N2)
    quiet = sent(n1, N3)
    n1.tick()
    assert (quiet, sent(n1, N3)) == ([], [(0, 0)])


@pytest.mark.parametrize("hint", [None, (3, None), (1, None), (1, 1)])
def test_a_lost_request_is_noticed_by_the_next_heartbeat(hint: tuple[int, int | None] | None) -> None:
    """[LEADER-5] [LEADER-6] The follower rejects the heartbeat after a lost request, and the leader resends the
    unacknowledged entries.
    """
    n1 = steady(1)
    n1.proposes(b"lost")
    n1.clear_outbox()
    n1.tick()
    (beat,) = n1.appends(N2)
    n1.receives(N2, no(beat, hint=hint))
    assert (beat.prev_log_index, sent(n1)) == (3, [(2, 1)])


def test_silent_follower_does_not_leak_memory() -> None:
    """[LEADER-1] [LEADER-8] The leader keeps sending heartbeats to a silent follower, but tracks only a bounded
    number of them.
    """
    n1 = steady(1)
    leadership = n1.raft._state.leadership
    assert leadership is not None
    inflight = leadership.progress[N3].inflight
    for _ in range(2 * INFLIGHT_REMEMBERED):
        n1.tick()
        acknowledge(n1, N2)
    silent = len(inflight)
    n1.receives(N3, yes(n1.appends(N3)[-1]))
    assert (silent, len(inflight)) == (INFLIGHT_REMEMBERED, 0)


def test_leader_refuses_commands_beyond_the_uncommitted_bytes_limit() -> None:
    """[LEADER-8] An isolated leader stops accepting commands at `uncommitted_bytes_max`, so that its memory
    stays bounded.
    """
    n1 = steady(1, options=Options(expected_size=3, uncommitted_bytes_max=2 * ENTRY_OVERHEAD + 10))
    for proposal in (b"12345", b"123456", b"1"):
        n1.proposes(proposal)
    before = n1.overloaded
    acknowledge(n1, N2, N3)
    n1.proposes(b"2")
    assert (before, n1.overloaded, n1.terms) == ([b"1"], [b"1"], (1, 2, 2, 2, 2))


def test_entries_of_earlier_leaders_do_not_count_against_the_limit() -> None:
    """[LEADER-8] Entries inherited from earlier leaders neither use up nor free the quota of
    uncommitted bytes.
    """
    n1 = leader(1, 1, 1, options=Options(expected_size=3, uncommitted_bytes_max=2 * ENTRY_OVERHEAD + 10))
    for _ in range(2):
        acknowledge(n1, N2, N3)
    n1.proposes(b"123456", b"123456", b"1")
    assert (n1.overloaded, n1.commit) == ([b"1"], 4)


def test_a_server_that_does_not_lead_takes_no_proposals() -> None:
    """[COMMIT-4] A non-leader refuses a proposal, which guarantees that it was not appended (Raft
    paper, §8).
    """
    n1 = member(1)
    n1.proposes(b"x")
    assert (n1.refused, n1.lost, n1.terms) == ([b"x"], [], (1,))
