"""When entries commit, and what their proposers are told (paper §5.3, §5.4, §8)."""

from itertools import product

import pytest

from casty.raft.events import CommitAwaited, CommitReported, Committed, Proposed, Role
from casty.raft.options import Options
from casty.raft.types import EntryKind, ServerId
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, campaign, leader, member, steady, win, with_log
from tests.raft.shorthand import (
    ELECTION,
    N2,
    N3,
    N4,
    N5,
    append,
    command,
    entry_one,
    install,
    members,
    snapshot,
    yes,
)
from tests.support import for_each

# ----------------------------------------------------------------------------------------------- how many


@pytest.mark.parametrize(("size", "others"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)])
def test_commit_requires_a_full_majority(size: int, others: int) -> None:
    """[COMMIT-1] An entry commits once the leader that created it has replicated it on a majority of the
    servers (Raft paper, §5.3).
    """
    n1 = leader(1, size=size) if size > 1 else member(1, size=1)
    if size == 1:
        n1.tick()
    commits: list[int] = []
    for peer in members(size)[1 : others + 1]:
        commits.append(n1.commit)
        acknowledge(n1, peer)
    assert [*commits, n1.commit] == [0] * others + [2]


@for_each("acked", product((0, 1, 2), repeat=4))
def test_commit_index_is_the_highest_index_on_a_majority(acked: tuple[int, ...]) -> None:
    """[COMMIT-1] With five servers, the commit index is the third highest match index, counting the leader's
    own.
    """
    n1 = leader(1, size=5)
    firsts = {peer: n1.appends(peer)[0] for peer in (N2, N3, N4, N5)}
    n1.proposes(b"x")
    for peer, upto in zip((N2, N3, N4, N5), acked, strict=True):
        if upto:
            n1.receives(peer, yes(firsts[peer]))
        if upto == 2:
            n1.receives(peer, *[yes(request) for request in n1.appends(peer)])
    third = sorted([2, *acked], reverse=True)[2]
    assert n1.commit == (1 + third if third else 0)


def test_followers_learn_of_a_commit_at_once() -> None:
    """[COMMIT-1] The leader sends a new commit index without waiting for a heartbeat, unless a probe is still
    unanswered (Raft paper, §5.3).
    """
    n1 = leader(1)
    acknowledge(n1, N2)
    (probe,) = n1.appends(N3)
    n1.receives(N3, yes(probe))
    requests = [probe, *n1.appends(N3)]
    commit_updates = [
        (request.prev_log_index, request.leader_commit, len(request.entries)) for request in requests
    ]
    assert commit_updates == [(1, 0, 1), (2, 2, 0)]


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """[COMMIT-1] The paper states: "Raft never commits log entries from previous terms by counting replicas"
    (Raft paper, §5.4.2, Figure 8).
    """
    n1 = leader(1, 1, 1, size=5)
    for peer in (N2, N3, N4, N5):
        n1.receives(peer, yes(n1.appends(peer)[0], upto=3))
    assert n1.commit == 0


def test_committing_a_current_term_entry_commits_all_earlier_ones() -> None:
    """[COMMIT-1] [LEADER-2] Committing the new leader's no-op also commits all earlier entries, without any
    client request (Raft paper, §5.4.2).
    """
    n1 = leader(1, 1, 1, size=5)
    acknowledge(n1, N2, N3)
    assert (n1.commit, n1.applied_data[1:]) == (4, [b"2@1", b"3@1", b""])


def test_the_commit_index_of_a_leader_never_falls() -> None:
    """[COMMIT-1] The commit index never decreases, even if acknowledgments are reordered or a follower
    restarts.
    """
    n1 = steady(1, size=5)
    n1.proposes(b"x")
    requests = {peer: n1.appends(peer)[-1] for peer in (N2, N3)}
    n1.receives(N2, yes(requests[N2]))
    n1.receives(N3, yes(requests[N3]))
    n1.connects(N2, boot=b"boot 2")
    n1.connects(N3, boot=b"boot 2")
    acknowledge(n1, N4)
    assert n1.commit == 3


def test_acknowledgments_from_before_a_follower_restart_do_not_count() -> None:
    """[COMMIT-1] [LEADER-7] Acknowledgments from before a follower's restart do not count toward
    later commits.
    """
    n1 = steady(1, size=5)
    n1.connects(N2, boot=b"boot 2")
    n1.proposes(b"x")
    acknowledge(n1, N3)
    before = n1.commit
    acknowledge(n1, N2)
    acknowledge(n1, N2)
    assert (before, n1.commit) == (2, 3)


def test_new_leader_does_not_lower_its_commit_index() -> None:
    """[COMMIT-1] [APPEND-5] A server keeps its commit index when its role changes."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    win(n1, campaign(n1, 3), 3)
    assert (n1.role, n1.commit) == (Role.LEADER, 3)


# ---------------------------------------------------------------------------------------- the state machine


def test_a_leader_applies_everything_once_and_in_order() -> None:
    """[COMMIT-3] The leader applies each index exactly once, starting at 1 and without gaps (Raft paper, Figure
    3, State Machine Safety).
    """
    n1 = steady(1, 1)
    for data in (b"a", b"b", b"c"):
        n1.proposes(data)
        acknowledge(n1, N2, N3)
    handed = [item for item in n1.applied if isinstance(item, Committed)]
    indexes = [item.first_index + place for item in handed for place in range(len(item.entries))]
    assert indexes == list(range(1, 7))
    assert n1.applied_data[1:] == [b"2@1", b"", b"a", b"b", b"c"]


# --------------------------------------------------------------------------------------------- those who wait


def proposals(n1: Server) -> dict[int, object]:
    """Return the proposals that were delivered with committed entries, keyed by log index."""
    handed = [item for item in n1.applied if isinstance(item, Committed)]
    return {index: proposal for item in handed for index, proposal in item.proposals.items()}


def test_proposal_is_delivered_with_its_committed_entry() -> None:
    """[COMMIT-4] [COMMIT-3] A client learns of success only when its command is committed and applied (Raft
    paper, §8).
    """
    n1 = steady(1)
    n1.proposes(b"a", b"b")
    before = proposals(n1)
    acknowledge(n1, N2)
    assert (before, proposals(n1)) == ({}, {3: b"a", 4: b"b"})


def test_the_proposals_of_a_leader_that_steps_down_have_an_unknown_outcome() -> None:
    """[COMMIT-4] A leader that steps down reports each pending proposal once, with an unknown outcome rather
    than a failure.
    """
    n1 = steady(1)
    n1.proposes(b"a", b"b")
    n1.receives(N2, append(5))
    assert (n1.lost, n1.refused, proposals(n1)) == ([b"a", b"b"], [], {})


def test_isolated_leader_reports_its_proposals_as_lost() -> None:
    """[COMMIT-4] [LEADER-4] An isolated leader reports its proposals as lost, so that callers do not wait
    forever.
    """
    n1 = steady(1)
    n1.proposes(b"a")
    n1.wait(3 * ELECTION)
    assert n1.lost == [b"a"]


def test_proposal_committed_before_step_down_still_succeeds() -> None:
    """[COMMIT-4] A proposal that both followers acknowledged succeeds, even though the leader's own disk was
    slow.
    """
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"a", b"b")
    first = {peer: n1.appends(peer)[0] for peer in (N2, N3)}
    n1.receives(N2, yes(first[N2]))
    n1.receives(N3, yes(first[N3]))
    n1.receives(N2, append(5))
    before = (n1.lost, proposals(n1))
    n1.fsync()
    assert (before, proposals(n1)) == (([b"b"], {}), {3: b"a"})


def test_an_entry_of_another_leader_at_the_same_index_is_not_a_success() -> None:
    """[COMMIT-4] A proposal succeeds only if its own entry commits, not merely an entry at the same index."""
    n1 = steady(1)
    n1.proposes(b"mine")
    n1.receives(N2, append(3, command(3, 3), prev=(2, 2), commit=3))
    assert (n1.lost, proposals(n1), n1.applied_data[-1]) == ([b"mine"], {}, b"3@3")


def test_reelected_leader_does_not_report_a_lost_proposal_again() -> None:
    """[COMMIT-4] A proposal that was reported as lost gets no second outcome, even if its entry
    commits later.
    """
    n1 = steady(1)
    n1.proposes(b"first")
    n1.receives(N2, append(3))
    win(n1, campaign(n1, 3), 3)
    n1.proposes(b"second")
    for _ in range(3):
        acknowledge(n1, N2, N3)
    assert (n1.lost, proposals(n1), n1.applied_data[-3:]) == (
        [b"first"],
        {5: b"second"},
        [b"first", b"", b"second"],
    )


def test_proposal_covered_by_an_installed_snapshot_is_reported_as_lost() -> None:
    """[COMMIT-4] A committed proposal is reported as lost if a snapshot replaces its entry before it is applied
    locally.
    """
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"a")
    requests = {peer: n1.appends(peer)[0] for peer in (N2, N3)}
    n1.receives(N2, yes(requests[N2]))
    n1.receives(N3, yes(requests[N3]))
    n1.receives(N2, install(5, snapshot(9, 4)))
    n1.fsync()
    n1.receives(N2, append(5, command(10, 5), prev=(9, 4), commit=10))
    n1.fsync()
    assert (n1.lost, proposals(n1)) == ([b"a"], {})


# ------------------------------------------------------------------------------- how followers learn of it


def unhurried(announce_ms: int = 5) -> Server:
    return steady(1, options=Options(expected_size=3, announce_ms=announce_ms))


def commit_updates(n1: Server, peer: ServerId) -> list[tuple[int, int]]:
    """Take the AppendEntries requests sent to `peer`, and return the commit index and entry count of each."""
    return [(request.leader_commit, len(request.entries)) for request in n1.appends(peer)]


def test_the_next_entries_carry_the_commit_index() -> None:
    """[COMMIT-7] The leader may wait a few milliseconds so that new entries can carry the commit index."""
    n1 = unhurried()
    n1.proposes(b"a")
    acknowledge(n1, N2)
    assert commit_updates(n1, N2) == []
    n1.proposes(b"b")
    n1.wait(20)
    assert commit_updates(n1, N2) == [(3, 1)]


def test_commit_index_is_advertised_promptly_without_new_entries() -> None:
    """[COMMIT-7] The leader sends a new commit index to each server once, even if it has no entries to send."""
    n1 = unhurried()
    n1.proposes(b"a")
    acknowledge(n1, N2)
    n1.appends(N3)
    n1.wait(4)
    early = commit_updates(n1, N2), commit_updates(n1, N3)
    n1.wait(20)
    assert (early, commit_updates(n1, N2), commit_updates(n1, N3)) == (([], []), [(3, 0)], [(3, 0)])


def test_only_a_follower_that_awaits_the_commit_index_gets_it_at_once() -> None:
    """[COMMIT-7] It gets one request, however often it is said to be waiting."""
    n1 = unhurried()
    n1.proposes(b"a")
    acknowledge(n1, N2)
    n1.appends(N3)
    n1.step(CommitAwaited(N2))
    n1.step(CommitAwaited(N2))
    assert (commit_updates(n1, N2), commit_updates(n1, N3)) == ([(3, 0)], [])


@pytest.mark.parametrize(("index", "term", "commit"), [(3, 2, 3), (2, 2, 2), (3, 3, 1), (4, 2, 1), (1, 1, 1)])
def test_the_answer_to_a_forwarded_command_commits_only_the_same_entry(index, term, commit) -> None:
    """[COMMIT-13] An entry of another term at that index was never committed."""
    n1 = with_log(entry_one(1), command(2, 2), command(3, 2))
    n1.receives(N2, append(3, prev=(1, 1), commit=1))
    n1.step(CommitReported(index, term))
    assert n1.commit == commit


def test_a_late_answer_to_a_forwarded_command_does_not_lower_the_commit_index() -> None:
    """[COMMIT-13]"""
    n1 = with_log(entry_one(1), command(2, 2), command(3, 2))
    n1.receives(N2, append(2, prev=(3, 2), commit=3))
    n1.step(CommitReported(2, 2))
    assert n1.commit == 3


@pytest.mark.parametrize(("pause", "wait"), [(15, 15), (16, 5)])
def test_busy_leader_delays_commit_updates_longer_than_an_idle_one(pause: int, wait: int) -> None:
    """[COMMIT-7] A lone command's commit is announced quickly, while a stream of commands needs no extra
    requests.
    """
    n1 = unhurried()
    for millis in (pause, wait - 1):
        n1.proposes(b"a")
        acknowledge(n1, N2)
        n1.wait(millis)
    early = commit_updates(n1, N2)
    n1.wait(1)
    assert (early, commit_updates(n1, N2)) == ([], [(4, 0)])


def test_leader_appends_a_no_op_on_request() -> None:
    """[COMMIT-1] [REQUEST-9] The leader can append a no-op on request, because a snapshot needs a new entry
    even if commands are refused.
    """
    n1 = unhurried()
    n1.step(Proposed("no-op", b"", EntryKind.NOOP))
    acknowledge(n1, N2)
    assert n1.raft.log.entry(n1.raft.commit_index).kind is EntryKind.NOOP
    assert n1.raft.commit_index == 3


# ------------------------------------------------------------------------------------ the new leader's log


def test_commands_come_after_the_no_op() -> None:
    """[LEADER-2] A new leader appends its no-op before any command."""
    n1 = leader(1)
    n1.proposes(b"x")
    n1.receives(N2, yes(n1.appends(N2)[0]))
    assert (n1.terms, [entry.data for request in n1.appends(N2) for entry in request.entries]) == (
        (1, 2, 2),
        [b"x"],
    )
