"""Pre-votes (thesis §9.6, §4.2.3)."""

from collections.abc import Callable

import pytest

from casty.raft.events import Role
from casty.raft.messages import PreVoteRequest
from casty.raft.types import Index, Term
from tests.raft.harness import Server
from tests.raft.servers import candidate, fresh, leader, locked, member, pre_votes
from tests.raft.shorthand import (
    ELECTION,
    N1,
    N2,
    N3,
    N4,
    N5,
    THREE,
    append,
    members,
    no,
    pre_denied,
    pre_granted,
    pre_vote,
    server,
    snapshot,
    vote,
    yes,
)


def pre_candidate(*terms: int, size: int = 3, term: int | None = None) -> tuple[Server, PreVoteRequest]:
    """Return a member that has just started a pre-vote, and the request that it sent."""
    n1 = member(*terms, size=size, term=term)
    return n1, pre_votes(n1)


# ------------------------------------------------------------------------------------------------------- asking


def test_election_starts_with_a_pre_vote_that_keeps_the_term() -> None:
    """[PREVOTE-1] [FORM-3] A server increments its term only after a majority has indicated that it would vote
    for it (Raft thesis §9.6).
    """
    n1 = member(1, 2, 2, term=4)
    n1.tick()
    sent = [(m.to, m.message) for m in n1.outbox]
    request = PreVoteRequest(Term(4), 1, Index(3), Term(2), False, THREE)
    assert (sent, n1.role, n1.term) == ([(N2, request), (N3, request)], Role.PRE_CANDIDATE, 4)
    assert n1.kept == member(1, 2, 2, term=4).kept


@pytest.mark.parametrize(("size", "grants"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_election_needs_a_full_majority_of_pre_votes(size: int, grants: int) -> None:
    """[PREVOTE-1] [FORM-3] An election starts when a majority, including the server itself, has granted the
    pre-vote.
    """
    n1, request = pre_candidate(1, size=size)
    roles: list[Role] = []
    for peer in members(size)[1 : grants + 1]:
        roles.append(n1.role)
        n1.receives(peer, yes(request))
    assert [*roles, n1.role] == [Role.PRE_CANDIDATE] * grants + [Role.CANDIDATE]


def test_one_pre_voter_counts_once() -> None:
    """[PREVOTE-1] [VOTE-6] Duplicate grants from one server count as a single pre-vote."""
    n1, request = pre_candidate(1, size=5)
    n1.receives(N2, *[yes(request)] * 5)
    assert (n1.role, n1.term) == (Role.PRE_CANDIDATE, 1)


def test_denied_pre_votes_leave_the_term_as_it_is() -> None:
    """[PREVOTE-1] [MEMBERS-11] A server that cannot win does not disrupt the others, however often it tries."""
    n1, request = pre_candidate(1)
    for _ in range(20):
        n1.receives(N2, no(request))
        n1.receives(N3, no(request))
        n1.sent_to(N2)
        request = pre_votes(n1)
    assert (n1.role, n1.term) == (Role.PRE_CANDIDATE, 1)


def test_a_grant_counts_only_for_its_own_round() -> None:
    """[PREVOTE-1] A pre-vote grant counts only if it has the sequence number of the current round."""
    n1, first = pre_candidate(1)
    second = pre_votes(n1)
    n1.receives(N2, yes(first))
    assert (n1.role, second.seq > first.seq) == (Role.PRE_CANDIDATE, True)


def test_a_grant_of_an_earlier_term_starts_no_election() -> None:
    """[PREVOTE-1] [TERM-3] A pre-vote that was granted for an earlier term is ignored."""
    n1, first = pre_candidate(1)
    n1.receives(N3, no(first, term=2))
    n1.tick()
    n1.receives(N2, yes(first))
    assert (n1.role, n1.term) == (Role.PRE_CANDIDATE, 2)


@pytest.mark.parametrize("number", [9, 2])
def test_pre_vote_from_a_non_member_is_ignored(number: int) -> None:
    """[PREVOTE-1] [FORM-7] Pre-votes count neither from a non-member nor from a member's node id with a
    different disk.
    """
    n1, request = pre_candidate(1)
    n1.receives(server(number, store=9), yes(request))
    assert n1.role is Role.PRE_CANDIDATE


def test_a_vote_is_not_a_pre_vote() -> None:
    """[PREVOTE-1] A vote response does not count as a pre-vote, even if its sequence number matches."""
    n1, request = pre_candidate(1)
    n1.receives(N2, yes(vote(1, seq=request.seq)))
    assert n1.role is Role.PRE_CANDIDATE


def test_a_pre_candidate_follows_a_leader_that_appears() -> None:
    """[PREVOTE-1] A pre-candidate has not changed its term, so it can follow the leader like any other follower
    (Raft paper, §5.2).
    """
    n1, request = pre_candidate(1)
    n1.receives(N3, append(1, prev=(1, 1)))
    n1.receives(N2, yes(request))
    assert (n1.role, n1.raft.leader, n1.term) == (Role.FOLLOWER, N3, 1)


def test_pre_candidate_abandons_its_round_after_granting_a_vote() -> None:
    """[PREVOTE-1] [VOTE-2] A pre-candidate abandons its own round when it votes for another candidate."""
    n1, request = pre_candidate(1, term=1)
    n1.receives(N3, vote(1, last=(1, 1)))
    n1.receives(N2, yes(request))
    assert (n1.role, n1.kept.hard_state.voted_for) == (Role.FOLLOWER, N3)


# ---------------------------------------------------------------------------------------------------- answering


def test_a_pre_vote_changes_nothing_at_the_receiver() -> None:
    """[PREVOTE-1] [PREVOTE-2] Answering a pre-vote does not change the receiver's term, vote or
    election timer.
    """
    n1 = member(1, term=3, voted_for=N3)
    n1.later(900)
    before = (n1.raft.status(), n1.raft.deadline, n1.kept)
    n1.receives(N2, *[pre_vote(term, last=(9, 9)) for term in (2, 3, 50)])
    after = (n1.raft.status(), n1.raft.deadline, n1.kept)
    assert (before, n1.sent_to(N2)) == (
        after,
        [pre_denied(3, asked=2), pre_granted(3), pre_granted(3, asked=50)],
    )


def test_any_number_of_pre_votes_may_be_granted() -> None:
    """[PREVOTE-1] A pre-vote is not binding, so a server may grant it to several candidates."""
    n1 = member(1)
    n1.receives(N2, pre_vote(1, last=(1, 1)))
    n1.receives(N3, pre_vote(1, last=(1, 1)))
    assert (n1.sent_to(N2), n1.sent_to(N3)) == ([pre_granted(1)], [pre_granted(1)])


@pytest.mark.parametrize(
    ("last", "expected"),
    [((9, 1), False), ((1, 2), False), ((2, 2), True), ((3, 2), True), ((1, 3), True)],
)
def test_a_pre_vote_is_denied_to_an_older_log(last: tuple[int, int], expected: bool) -> None:
    """[PREVOTE-2] A pre-vote requires an up-to-date log, just like a vote."""
    n1 = member(1, 2)
    n1.receives(N2, pre_vote(5, last=last))
    assert n1.sent_to(N2) == [pre_granted(2, asked=5) if expected else pre_denied(2, asked=5)]


@pytest.mark.parametrize(("last", "expected"), [((7, 2), False), ((6, 3), False), ((7, 3), True)])
def test_a_pre_vote_compares_with_the_snapshot_where_the_log_is_empty(
    last: tuple[int, int], expected: bool
) -> None:
    """[PREVOTE-2] [VOTE-3] The check for an up-to-date log still applies after compaction."""
    n1 = member(after=snapshot(7, 3))
    n1.receives(N2, pre_vote(3, last=last))
    assert n1.sent_to(N2) == [pre_granted(3) if expected else pre_denied(3)]


@pytest.mark.parametrize(("silence", "expected"), [(0, False), (ELECTION - 1, False), (ELECTION, True)])
def test_a_pre_vote_is_denied_while_a_leader_is_heard(silence: int, expected: bool) -> None:
    """[PREVOTE-2] A server denies pre-votes if it has heard from a leader within the election timeout (Raft
    thesis §4.2.3).
    """
    n1 = member(1)
    n1.receives(N3, append(1, prev=(1, 1)))
    n1.later(silence)
    n1.receives(N2, pre_vote(1, last=(1, 1)))
    assert n1.sent_to(N2) == [pre_granted(1) if expected else pre_denied(1)]


def test_a_leader_denies_pre_votes() -> None:
    """[PREVOTE-2]"""
    n1 = leader(1)
    n1.clear_outbox()
    n1.receives(N2, pre_vote(2, last=(9, 9)))
    assert n1.sent_to(N2) == [pre_denied(2)]


def test_a_candidate_may_grant_a_pre_vote() -> None:
    """[PREVOTE-2] A candidate can grant a pre-vote, because it is free to vote for another server in the next
    term.
    """
    n1, _ = candidate(1)
    n1.receives(N2, pre_vote(2, last=(1, 1)))
    assert n1.sent_to(N2) == [pre_granted(2)]


# -------------------------------------------------------------------------------------------------- catching up


def test_a_denied_pre_vote_tells_the_term_and_it_is_adopted() -> None:
    """[PREVOTE-3] A pre-vote denial carries the receiver's term, which the sender adopts if it is higher."""
    n1, request = pre_candidate(1, 1)
    n1.receives(N2, no(request, term=50))
    assert (n1.role, n1.term) == (Role.FOLLOWER, 50)


def test_pre_vote_does_not_deadlock_when_the_longest_log_has_an_older_term() -> None:
    """[PREVOTE-3] The server with the longer log adopts the newer term from a denial, so its next
    pre-vote succeeds.
    """
    n1 = member(1, 1, 1, term=2)
    n2 = member(1, term=50, me=N2)
    for _ in range(2):
        request = pre_votes(n1)
        n1.sent_to(N3)
        n2.receives(N1, request)
        n1.receives(N2, *n2.sent_to(N1))
    assert (n1.role, n1.term) == (Role.CANDIDATE, 51)


def test_a_rejoining_server_does_not_disrupt_the_cluster() -> None:
    """[PREVOTE-1] [PREVOTE-2] A server that was isolated for a minute returns with its term unchanged (Raft
    thesis §9.6).
    """
    lone = member(1, 1, me=N3)
    n2 = member(1, 1, me=N2)
    lone.wait(60_000)
    n2.receives(N1, append(1, prev=(2, 1)))
    questions = [message for message in lone.sent_to(N2) if isinstance(message, PreVoteRequest)]
    n2.receives(N3, questions[-1])
    assert (n2.sent_to(N3), n2.term, lone.term) == ([no(questions[-1])], 1, 1)


@pytest.mark.parametrize("make", [fresh, locked])
def test_before_formation_every_single_pre_vote_is_needed(make: Callable[[int], Server]) -> None:
    """[PREVOTE-1] [FORM-3] A formation election needs the pre-vote of every server on the member list."""
    n1 = make(5)
    request = pre_votes(n1)
    for peer in (N2, N3, N4):
        n1.receives(peer, yes(request))
    before = n1.role
    n1.receives(N5, yes(request))
    assert (before, n1.role) == (Role.PRE_CANDIDATE, Role.CANDIDATE)
