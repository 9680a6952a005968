"""The election timer: when it runs, what restarts it, how long it is (paper §5.2)."""

import pytest

from casty.raft.events import Role, Ticked
from casty.raft.messages import Message, PreVoteRequest, VoteRequest
from casty.raft.types import ServerId
from tests.raft.harness import Server
from tests.raft.servers import fresh, member, only
from tests.raft.shorthand import (
    ELECTION,
    N2,
    N3,
    append,
    commands,
    granted,
    install,
    pre_vote,
    snapshot,
    vote,
    yes,
)


def time_to_deadline(n1: Server) -> int:
    """Return the milliseconds until the server's next deadline."""
    assert n1.raft.deadline is not None
    return n1.raft.deadline - n1.now


def test_election_timeouts_are_drawn_anew_from_the_whole_range() -> None:
    """[ELECT-1] [LEADER-1] Each election timeout is drawn at random from between one and two times the
    configured value (Raft paper, §5.2).
    """
    n1 = member(1)
    timeouts: set[int] = set()
    for _ in range(500):
        n1.receives(N2, append(1, prev=(1, 1)))
        timeouts.add(time_to_deadline(n1))
    assert min(timeouts) >= ELECTION
    assert max(timeouts) <= 2 * ELECTION
    assert max(timeouts) - min(timeouts) > 0.95 * ELECTION
    assert len(timeouts) > 200


def test_two_servers_draw_different_timeouts() -> None:
    """[ELECT-1] Different timeouts make it likely that only one server campaigns at a time (Raft
    paper, §5.2).
    """
    recovered = member(1).kept
    options = member(1).options
    timeouts = {time_to_deadline(Server(recovered, options=options, seed=seed)) for seed in range(50)}
    assert len(timeouts) > 40


def test_a_candidates_timer_starts_when_its_requests_leave() -> None:
    """[ELECT-5] [PERSIST-2] [PREVOTE-1] A candidate gets a full election timeout after its vote is durable,
    however long the write takes.
    """
    n1 = member(1)
    n1.slow = True
    n1.tick()
    n1.receives(N2, yes(only(n1.sent_to(N2), PreVoteRequest)))
    n1.wait(10 * ELECTION)
    before = (n1.role, n1.term, n1.sent_to(N2))
    n1.fsync()
    request = only(n1.sent_to(N2), VoteRequest)
    assert (before, time_to_deadline(n1) >= ELECTION) == ((Role.CANDIDATE, 2, []), True)
    n1.wait(ELECTION - 1)
    n1.receives(N2, yes(request))
    assert (n1.role, n1.term) == (Role.LEADER, 2)


def test_a_voters_timer_starts_when_its_grant_leaves() -> None:
    """[ELECT-5] A voter's timer restarts when its grant is sent, because the candidate cannot act on it
    earlier.
    """
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, vote(2, last=(1, 1)))
    n1.wait(10 * ELECTION)
    before = (n1.role, n1.term, n1.sent_to(N2))
    n1.fsync()
    assert (before, len(n1.sent_to(N2)), time_to_deadline(n1) >= ELECTION) == ((Role.FOLLOWER, 2, []), 1, True)


def test_late_vote_sync_does_not_restart_the_election_timer() -> None:
    """[ELECT-5] [ELECT-2] A vote that becomes durable after a leader is known does not restart the election
    timer.
    """
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, vote(2, last=(1, 1)), append(2, prev=(1, 1)))
    n1.later(ELECTION - 1)
    before = n1.raft.deadline
    n1.fsync()
    assert n1.raft.deadline == before


RESTARTS: list[tuple[str, Message, bool]] = [
    ("AppendEntries", append(2, prev=(2, 2)), True),
    ("a refused AppendEntries of the leader", append(2, prev=(9, 2)), True),
    ("InstallSnapshot", install(2, snapshot(9, 2), length=1), True),
    ("a granted vote", vote(3, last=(2, 2)), True),
    ("a lower term", append(1, prev=(1, 1)), False),
    ("a lower term's vote request", vote(1, last=(9, 2)), False),
    ("a lower term's snapshot", install(1, snapshot(9, 1)), False),
    ("a denied vote", vote(3, last=(1, 1)), False),
    ("a malformed AppendEntries", append(2, *commands(1, 2)), False),
    ("a pre-vote", pre_vote(2, last=(2, 2)), False),
    ("a late vote", granted(2), False),
]


@pytest.mark.parametrize(("message", "restarts"), [case[1:] for case in RESTARTS], ids=[c[0] for c in RESTARTS])
def test_only_a_leader_or_a_granted_vote_restarts_the_timer(message: Message, restarts: bool) -> None:
    """[ELECT-2] Only a granted vote or a request from the current leader, even a rejected one, restarts the
    election timer.
    """
    n1 = member(1, 2)
    n1.later(ELECTION - 1)
    before = n1.raft.deadline
    n1.receives(N2, message)
    assert (n1.raft.deadline != before) is restarts


def test_a_second_leader_of_the_term_does_not_restart_the_timer() -> None:
    """[ELECT-2] [APPEND-10] A request from a second leader of the same term is refused and does not restart the
    election timer.
    """
    n1 = member(1)
    n1.receives(N2, append(1, prev=(1, 1)))
    before = n1.raft.deadline
    n1.later(500)
    n1.receives(N3, append(1, prev=(1, 1)))
    assert n1.raft.deadline == before


def test_a_timer_that_fires_early_or_again_changes_nothing() -> None:
    """[ELECT-1] Only elapsed time triggers an election, not the number of ticks."""
    n1 = member(1)
    n1.step(Ticked())
    early = (n1.role, n1.outbox)
    n1.tick()
    n1.clear_outbox()
    n1.step(Ticked())
    assert (early, n1.role, n1.outbox) == ((Role.FOLLOWER, []), Role.PRE_CANDIDATE, [])


def test_follower_stops_reporting_a_silent_leader() -> None:
    """[ELECT-1] A follower stops reporting a silent leader, so that clients are not sent to it, until it hears
    from it again.
    """
    n1 = member(1)
    n1.receives(N2, append(1, prev=(1, 1)))
    named: list[ServerId | None] = [n1.raft.leader]
    n1.tick()
    named.append(n1.raft.leader)
    n1.receives(N2, append(1, prev=(1, 1)))
    assert [*named, n1.raft.leader] == [N2, None, N2]


def test_fresh_single_server_campaigns_when_its_timer_fires() -> None:
    """[ELECT-1] [FORM-4] A fresh single-server cluster has no peers to discover, so it campaigns when its timer
    fires.
    """
    n1 = fresh(size=1)
    assert ELECTION <= time_to_deadline(n1) <= 2 * ELECTION
