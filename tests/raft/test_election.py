"""Elections: terms, votes and who may lead (paper §5.1, §5.2, §5.4.1)."""

import pytest

from casty.raft.election import TERM_MAX
from casty.raft.events import Role
from casty.raft.messages import Message, VoteRequest
from casty.raft.types import HardState, Index, ServerId, Term
from tests.raft.servers import campaign, candidate, leader, member, pre_votes, win
from tests.raft.shorthand import (
    ELECTION,
    N1,
    N2,
    N3,
    N4,
    N5,
    append,
    command,
    commands,
    denied,
    granted,
    install,
    members,
    no,
    pre_vote,
    refusal,
    server,
    snapshot,
    success,
    vote,
    wants,
    yes,
)

# -------------------------------------------------------------------------------------------------------- terms


HIGHER_TERM: list[Message] = [
    vote(9, last=(3, 1)),
    append(9, prev=(3, 1)),
    install(9, snapshot(9, 1)),
    denied(9, asked=2),
    refusal(9, asked=2),
    wants(9, 3, 0, asked=2),
]


@pytest.mark.parametrize("role", ["follower", "candidate", "leader"])
@pytest.mark.parametrize("message", HIGHER_TERM, ids=lambda message: type(message).__name__)
def test_a_higher_term_is_adopted_as_a_follower(role: str, message: Message) -> None:
    """[TERM-1] The paper states: "If RPC request or response contains term T > currentTerm: set currentTerm =
    T, convert to follower" (Raft paper, §5.1).
    """
    n1 = {"follower": member, "candidate": lambda *t: candidate(*t)[0], "leader": leader}[role](1, 1, 1)
    n1.receives(N2, message)
    assert (n1.role, n1.term, n1.kept.hard_state.term) == (Role.FOLLOWER, 9, 9)


def test_adopting_a_higher_term_clears_the_vote() -> None:
    """[TERM-1] A server that adopts a higher term becomes a follower that has not voted in that term."""
    n1 = member(1, 1, voted_for=N3)
    n1.receives(N2, append(5, prev=(9, 5)))
    assert n1.kept.hard_state == HardState(Term(5), None, members(3))


def test_a_request_of_a_lower_term_is_refused_with_the_receivers_term() -> None:
    """[TERM-2] [VOTE-1] [APPEND-1] [SNAP-1] A request with a stale term is rejected however up to date the
    sender's log is, and changes nothing (Raft paper, §5.1).
    """
    n1 = member(1, 1, term=5)
    n1.later(900)
    before = (n1.raft.status(), n1.raft.deadline, n1.kept)
    n1.receives(N2, vote(4, last=(9, 4)), install(4, snapshot(9, 4)))
    n1.receives(N2, append(4, prev=(2, 1)), append(4, *commands(2, 4), prev=(1, 1), commit=2))
    assert n1.sent_to(N2) == [denied(5, asked=4), wants(5, 9, 0, asked=4), *[refusal(5, asked=4)] * 2]
    assert (n1.raft.status(), n1.raft.deadline, n1.kept) == before


def test_vote_request_for_term_0_is_rejected_with_the_current_term() -> None:
    """[TERM-2] A vote request for term 0 is rejected like any other stale request, which tells the sender the
    current term.
    """
    n1 = member(1, term=5)
    n1.receives(N2, vote(0))
    assert (n1.sent_to(N2), n1.term) == ([denied(5, asked=0)], 5)


def test_a_late_vote_is_not_counted() -> None:
    """[TERM-3] A vote from an earlier election does not count in the current one (Raft paper, §5.1)."""
    n1, first = candidate(1)
    campaign(n1, 3)
    n1.receives(N2, yes(first))
    n1.receives(N3, yes(first))
    assert (n1.role, n1.term) == (Role.CANDIDATE, 3)


def test_a_vote_for_another_request_or_term_is_not_counted() -> None:
    """[TERM-3] [TERM-1] A vote counts only if both its request term and its sequence number match the pending
    request.
    """
    n1, request = candidate(1)
    n1.receives(N2, granted(request.term, seq=request.seq + 1), granted(1, seq=request.seq))
    assert n1.role is Role.CANDIDATE


def test_a_vote_that_comes_after_the_election_changes_nothing() -> None:
    """[TERM-3] Leaders and followers ignore vote responses."""
    n1, request = candidate(1)
    win(n1, request, 3)
    n1.clear_outbox()
    n1.receives(N3, yes(request))
    assert (n1.role, n1.outbox) == (Role.LEADER, [])


def test_maximum_term_can_be_followed_but_not_campaigned_in() -> None:
    """[ELECT-3] A server in the highest possible term keeps working, but cannot start another election (limit
    number_max).
    """
    n1 = member(1)
    n1.receives(N2, append(TERM_MAX, prev=(1, 1)))
    n1.clear_outbox()
    n1.tick()
    assert (n1.term, n1.role, n1.outbox) == (TERM_MAX, Role.FOLLOWER, [])


# ------------------------------------------------------------------------------------------------- giving votes


def test_vote_goes_to_the_first_candidate_that_asks() -> None:
    """[VOTE-2] The paper states: "Each server will vote for at most one candidate in a given term, on a
    first-come-first-served basis" (Raft paper, §5.2).
    """
    n1 = member(1)
    n1.receives(N2, vote(2, last=(1, 1)))
    n1.receives(N3, vote(2, last=(1, 1)))
    assert (n1.sent_to(N2), n1.sent_to(N3)) == ([granted(2)], [denied(2)])


def test_a_vote_is_given_again_to_the_same_candidate() -> None:
    """[VOTE-2] A voter repeats its grant to the same candidate, because the first response may have been lost
    (Raft paper, Figure 2, RequestVote 2).
    """
    n1 = member(1)
    n1.receives(N2, vote(2, last=(1, 1), seq=1), vote(2, last=(1, 1), seq=2))
    assert n1.sent_to(N2) == [granted(2, seq=1), granted(2, seq=2)]


UP_TO_DATE = [
    ((1, 1), False),
    ((3, 1), False),
    ((4, 1), False),
    ((1, 2), False),
    ((2, 2), False),
    ((3, 2), True),
    ((4, 2), True),
    ((1, 3), True),
    ((3, 3), True),
    ((9, 3), True),
]


@pytest.mark.parametrize(("last", "expected"), UP_TO_DATE)
def test_a_candidate_with_an_older_log_gets_no_vote(last: tuple[int, int], expected: bool) -> None:
    """[VOTE-3] The paper states: "the voter denies its vote if its own log is more up-to-date than that of the
    candidate" (Raft paper, §5.4.1).
    """
    n1 = member(1, 2, 2)
    n1.receives(N2, vote(5, last=last))
    assert n1.sent_to(N2) == [granted(5) if expected else denied(5)]


@pytest.mark.parametrize(("last", "expected"), UP_TO_DATE)
def test_fully_compacted_log_ends_at_its_snapshot(last: tuple[int, int], expected: bool) -> None:
    """[VOTE-3] A voter with an empty log compares the candidate's log with its snapshot's last index and term
    (Raft paper, §7).
    """
    n1 = member(after=snapshot(3, 2))
    n1.receives(N2, vote(5, last=last))
    assert n1.sent_to(N2) == [granted(5) if expected else denied(5)]


def test_denying_a_vote_adopts_the_term_without_using_up_the_vote() -> None:
    """[TERM-1] [VOTE-2] [VOTE-3] A server that denies a candidate with a stale log can still vote for another
    in the same term.
    """
    n1 = member(1, 1)
    n1.receives(N2, vote(9, last=(1, 1)))
    n1.receives(N3, vote(9, last=(2, 1)))
    assert (n1.sent_to(N2), n1.sent_to(N3)) == ([denied(9)], [granted(9)])


def test_following_a_leader_does_not_allow_a_second_vote_in_the_term() -> None:
    """[VOTE-2] A role change, an AppendEntries request or a snapshot does not let a server vote again in the
    same term.
    """
    n1 = member(1)
    n1.receives(N2, vote(3, last=(1, 1)), append(3, prev=(1, 1)), install(3, snapshot(5, 2)))
    n1.receives(N3, vote(3, last=(9, 3)))
    assert n1.sent_to(N3) == [denied(3)]


@pytest.mark.parametrize(
    "message",
    [append(2, prev=(1, 1)), append(2, prev=(9, 1)), install(2, snapshot(9, 1))],
    ids=["AppendEntries", "refused AppendEntries", "InstallSnapshot"],
)
def test_a_candidate_that_steps_down_keeps_its_vote_for_itself(message: Message) -> None:
    """[VOTE-2] A candidate that steps down cannot vote again in that term, or two leaders could be elected."""
    n1, _ = candidate(1)
    n1.receives(N2, message)
    n1.receives(N3, vote(2, last=(9, 2)))
    assert (n1.role, n1.sent_to(N3)) == (Role.FOLLOWER, [denied(2)])
    assert n1.kept.hard_state.voted_for == N1


def test_a_leader_that_steps_down_keeps_its_vote_for_itself() -> None:
    """[VOTE-2] [LEADER-4] Losing contact with the majority changes a leader's role, but not its vote."""
    n1 = leader(1)
    n1.wait(3 * ELECTION)
    n1.receives(N3, vote(2, last=(9, 9)))
    assert (n1.role is Role.LEADER, denied(2) in n1.sent_to(N3)) == (False, True)
    assert n1.kept.hard_state.voted_for == N1


def test_a_leader_grants_no_vote_in_its_term() -> None:
    """[VOTE-5] [VOTE-2] A leader has already voted for itself in its term."""
    n1 = leader(1)
    n1.clear_outbox()
    n1.receives(N3, vote(2, last=(9, 9)))
    assert (n1.sent_to(N3), n1.role) == ([denied(2)], Role.LEADER)


def test_a_follower_of_the_terms_leader_grants_no_other_a_vote() -> None:
    """[VOTE-5] A follower that knows the term's leader denies other candidates, even if it has not voted (Raft
    paper, §5.2).
    """
    n1 = member(1)
    n1.receives(N2, append(2, prev=(1, 1)))
    n1.receives(N3, vote(2, last=(9, 2)))
    assert n1.sent_to(N3) == [denied(2)]


def test_a_follower_whose_leader_fell_silent_still_grants_no_other_a_vote_in_its_term() -> None:
    """[VOTE-5] A follower remembers that its term has a leader even after an election timeout."""
    n1 = member(1)
    n1.receives(N2, append(2, prev=(1, 1)))
    n1.tick()
    n1.clear_outbox()
    n1.receives(N3, vote(2, last=(9, 2)))
    assert n1.sent_to(N3) == [denied(2)]


def test_vote_is_bound_to_the_candidates_storage_id() -> None:
    """[FORM-1] [VOTE-2] A node with a new disk is a different candidate, so it cannot reuse a vote granted to
    its old disk.
    """
    n1 = member(1)
    n1.receives(N2, vote(2, last=(1, 1)))
    n1.receives(server(2, store=9), vote(2, last=(1, 1)))
    assert n1.sent_to(server(2, store=9)) == []
    assert n1.kept.hard_state.voted_for == N2


# ------------------------------------------------------------------------------------------------ getting votes


def test_a_follower_that_hears_nothing_asks_all_voters_for_votes_in_the_next_term() -> None:
    """[ELECT-3] A candidate increments its term, votes for itself, and sends its last log position to all other
    voters (Raft paper, Figure 2, Candidates).
    """
    n1, request = candidate(1, 2, 2, term=4)
    assert request == VoteRequest(Term(5), request.seq, Index(3), Term(2), False, members(3))
    assert n1.kept.hard_state == HardState(Term(5), N1, members(3))


def test_a_candidate_asks_all_other_servers_on_the_list() -> None:
    """[ELECT-3] A candidate sends exactly one vote request to each other voter."""
    n1 = member(1, size=5)
    pre = pre_votes(n1)
    n1.receives(N2, yes(pre))
    n1.receives(N3, yes(pre))
    asked = [m.to for m in n1.outbox if isinstance(m.message, VoteRequest)]
    assert asked == [N2, N3, N4, N5]


def test_compacted_candidate_sends_its_snapshots_last_index_and_term() -> None:
    """[ELECT-3] A candidate with an empty log sends its snapshot's last index and term."""
    _, request = candidate(after=snapshot(7, 3), term=5)
    assert (request.term, request.last_log_index, request.last_log_term) == (6, 7, 3)


@pytest.mark.parametrize(("size", "votes"), [(2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)])
def test_candidate_needs_a_full_majority_to_win(size: int, votes: int) -> None:
    """[VOTE-6] The paper states: "A candidate wins an election if it receives votes from a majority of the
    servers" (Raft paper, §5.2).
    """
    n1, request = candidate(1, size=size)
    roles: list[Role] = []
    for peer in members(size)[1 : votes + 1]:
        roles.append(n1.role)
        n1.receives(peer, yes(request))
    assert [*roles, n1.role] == [Role.CANDIDATE] * votes + [Role.LEADER]


def test_duplicate_votes_count_once() -> None:
    """[VOTE-6] Duplicate grants from one voter count as a single vote."""
    n1, request = candidate(1, size=5)
    n1.receives(N2, *[yes(request)] * 5)
    assert n1.role is Role.CANDIDATE


def test_a_denial_is_not_a_vote() -> None:
    """[VOTE-6] Four denials do not elect a candidate."""
    n1, request = candidate(1, size=5)
    for peer in (N2, N3, N4, N5):
        n1.receives(peer, no(request))
    assert n1.role is Role.CANDIDATE


def test_the_candidates_own_vote_counts_only_when_it_is_durable() -> None:
    """[VOTE-6] A candidate counts its own vote only when the write that contains it has completed."""
    n1 = member(1, size=5)
    n1.slow = True
    n1.receives(N2, append(1, command(2, 1), prev=(1, 1)))
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    n1.receives(N3, yes(ask))
    for peer in (N2, N3):
        n1.receives(peer, granted(2, seq=ask.seq + 1))
    roles: list[Role] = [n1.role]
    for _ in range(2):
        n1.fsync(1)
        roles.append(n1.role)
    assert roles == [Role.CANDIDATE, Role.CANDIDATE, Role.LEADER]


@pytest.mark.parametrize("outsider", [server(9), server(2, store=9)], ids=["unknown", "another disk"])
def test_vote_from_a_non_member_is_ignored(outsider: ServerId) -> None:
    """[VOTE-6] [MEMBERS-3]"""
    n1, request = candidate(1)
    n1.receives(outsider, yes(request))
    assert n1.role is Role.CANDIDATE


def test_a_pre_vote_is_not_a_vote() -> None:
    """[VOTE-6] [PREVOTE-1] A pre-vote grant never counts as a vote, even if it is late or has the vote
    request's sequence number.
    """
    n1, request = candidate(1)
    n1.receives(N2, yes(pre_vote(2, seq=request.seq)), yes(pre_vote(1, seq=request.seq)))
    assert n1.role is Role.CANDIDATE


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    """[VOTE-7] The paper states: "If the leader's term is at least as large as the candidate's current term,
    then the candidate recognizes the leader as legitimate and returns to follower state" (Raft paper, §5.2).
    """
    n1, request = candidate(1)
    n1.receives(N2, append(2, prev=(1, 1)))
    n1.receives(N3, yes(request))
    assert (n1.role, n1.raft.leader, n1.sent_to(N2)) == (Role.FOLLOWER, N2, [success(2, 1)])


def test_a_candidate_refuses_a_leader_of_a_lower_term() -> None:
    """[VOTE-7] The paper states: "If the term in the RPC is smaller than the candidate's current term, then the
    candidate rejects the RPC and continues in candidate state" (Raft paper, §5.2).
    """
    n1, _ = candidate(1)
    n1.receives(N2, append(1, *commands(2, 1), prev=(1, 1)))
    assert (n1.role, n1.sent_to(N2), n1.terms) == (Role.CANDIDATE, [refusal(2, asked=1)], (1,))


def test_an_election_without_a_winner_is_followed_by_another_in_a_higher_term() -> None:
    """[ELECT-1] The paper states: "each candidate will time out and start a new election by incrementing its
    term" (Raft paper, §5.2).
    """
    n1, first = candidate(1)
    second = campaign(n1, 3)
    assert (second.term, second.seq > first.seq) == (first.term + 1, True)


def test_single_server_elects_itself_and_commits() -> None:
    """[VOTE-6] [COMMIT-1] A single server is its own majority."""
    n1 = member(1, size=1)
    n1.tick()
    assert (n1.role, n1.term, n1.commit, n1.terms) == (Role.LEADER, 2, 2, (1, 2))
