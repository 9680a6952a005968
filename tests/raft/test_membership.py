"""Formation: how servers agree on the list that forms a cluster."""

from collections.abc import Callable

import pytest

from casty.raft.events import FormationAllowed, Role
from casty.raft.messages import Message, PreVoteRequest, PreVoteResponse, VoteRequest
from casty.raft.types import HardState, Index, ServerId, Term
from tests.raft.harness import Server
from tests.raft.servers import formed, fresh, learner, locked, member, only, pre_votes
from tests.raft.shorthand import (
    N1,
    N1_NEW_DISK,
    N2,
    N3,
    N4,
    THREE,
    append,
    denied,
    entry_one,
    granted,
    members,
    pre_denied,
    pre_granted,
    pre_vote,
    server,
    snapshot,
    vote,
    yes,
)

# -------------------------------------------------------------------------------------------------- who is what


STATES: list[tuple[Callable[[], Server], str]] = [
    (fresh, "fresh"),
    (locked, "locked"),
    (lambda: member(1), "member"),
    (lambda: member(after=snapshot(5, 1)), "member"),
    (learner, "member"),
    (formed, "member"),
]


@pytest.mark.parametrize(("make", "expected"), STATES)
def test_membership_state_is_derived_from_the_disk(make: Callable[[], Server], expected: str) -> None:
    """[FORM-2] A server is FRESH with an empty disk, LOCKED with a member list but no log, and MEMBER with a
    log or snapshot.

    A restart does not change this state.
    """
    n1 = make()
    assert (n1.membership_state, n1.restarted().membership_state) == (expected, expected)


def test_a_server_that_lost_its_disk_is_another_server() -> None:
    """[FORM-1] A server is identified by its node id and storage id, so n1 with a new disk is not the n1 that
    voted.
    """
    n2 = member(1, me=N2)
    n2.receives(N1_NEW_DISK, vote(2, last=(9, 9)))
    assert (n2.sent_to(N1_NEW_DISK), n2.sent_errors(), n2.term) == ([], [("NOT_A_MEMBER", "FORM-7")], 1)


# ---------------------------------------------------------------------------------------------------- discovery


@pytest.mark.parametrize(
    "discovered",
    [(N1,), (N1, N2), (N1, N2, N3, N4), (N2, N3, N4), (N1, N2, server(2, store=9))],
    ids=["alone", "one missing", "one too many", "itself missing", "one id twice"],
)
def test_a_fresh_server_waits_until_it_has_discovered_exactly_its_cluster(
    discovered: tuple[ServerId, ...],
) -> None:
    """[FORM-4] A fresh server campaigns only when it has discovered exactly the expected number of nodes,
    including itself.
    """
    n1 = fresh(3)
    n1.discovers(*discovered)
    assert n1.raft.deadline is None


def test_fresh_server_proposes_the_member_list_it_discovered() -> None:
    """[FORM-4] [FORM-3] A fresh server starts a formation election with the sorted list of the servers that it
    discovered.
    """
    n1 = fresh(3, discovered=False)
    n1.discovers(N3, N1, N2)
    assert pre_votes(n1) == PreVoteRequest(Term(0), 1, Index(0), Term(0), True, THREE)


def test_rediscovery_does_not_postpone_the_election() -> None:
    """[FORM-4] [ELECT-2] Discovering the same servers again does not restart the election timer."""
    n1 = fresh(3)
    before = n1.raft.deadline
    n1.later(900)
    n1.discovers(N1, N2, N3)
    assert n1.raft.deadline == before


@pytest.mark.parametrize("others", [(N1, N2), (N1, N2, N3, N4), (N1, N2, N4)])
def test_formation_pre_vote_is_abandoned_when_discovery_changes(others: tuple[ServerId, ...]) -> None:
    """[FORM-4] Late pre-votes do not lock a member list once the set of discovered servers has changed."""
    n1 = fresh(3)
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    n1.discovers(*others)
    n1.receives(N3, yes(ask))
    assert (n1.role, n1.membership_state) == (Role.FOLLOWER, "fresh")


# -------------------------------------------------------------------------------------------------- campaigning


def test_formation_needs_every_single_vote() -> None:
    """[FORM-3] Forming a cluster needs every vote, because two different member lists could each win a
    majority.
    """
    n1 = fresh(3)
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    n1.receives(N3, yes(ask))
    request = only(n1.sent_to(N2), VoteRequest)
    n1.receives(N2, yes(request))
    before = n1.role
    n1.receives(N3, yes(request))
    assert (request.formation, before, n1.role) == (True, Role.CANDIDATE, Role.LEADER)


def test_no_list_is_locked_before_a_unanimous_pre_vote() -> None:
    """[FORM-3] A surplus server that appears before the pre-vote is unanimous only delays formation."""
    n1 = fresh(3)
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    before = n1.kept.hard_state.lock
    n1.receives(N3, yes(ask))
    assert (before, n1.kept.hard_state) == (None, HardState(Term(1), N1, THREE))


def test_a_locked_server_campaigns_for_its_own_list_whatever_it_discovers() -> None:
    """[FORM-2] [FORM-3] A locked member list never changes, and the election still needs every server on it."""
    n1 = locked(3, term=4)
    n1.discovers(N1, N2, N4)
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    before = n1.role
    n1.receives(N3, yes(ask))
    assert ask == PreVoteRequest(Term(4), 1, Index(0), Term(0), True, THREE)
    assert (before, n1.role) == (Role.PRE_CANDIDATE, Role.CANDIDATE)


# ----------------------------------------------------------------------------------------------------- granting


def test_list_term_and_vote_are_durable_before_the_grant_leaves() -> None:
    """[FORM-5] [FORM-4]"""
    n1 = fresh(3)
    n1.slow = True
    n1.receives(N2, vote(1, formation=True))
    before = n1.sent_to(N2)
    write = n1.writes[0].hard_state
    n1.fsync()
    assert (before, write, n1.sent_to(N2)) == ([], HardState(Term(1), N2, THREE), [granted(1)])
    assert n1.membership_state == "locked"


def test_fresh_server_persists_its_storage_id_before_granting_a_pre_vote() -> None:
    """[FORM-15] [FORM-3] [PREVOTE-1] A pre-vote lets the candidate lock a list that names this storage id, so
    the id must survive a restart.
    """
    n1 = fresh(3)
    n1.slow = True
    n1.receives(N2, pre_vote(0, formation=True))
    before = n1.sent_to(N2)
    n1.fsync()
    assert (before, n1.sent_to(N2), n1.kept.hard_state) == ([], [pre_granted(0)], HardState(lock=()))
    n1.receives(N3, pre_vote(0, formation=True))
    assert n1.writes == []
    n1.receives(N2, PreVoteResponse(Term(3), Term(0), 1, vote_granted=False))
    n1.fsync()
    assert (n1.kept.hard_state, n1.membership_state) == (HardState(Term(3), lock=()), "fresh")


def test_fresh_server_neither_campaigns_nor_votes_until_formation_is_allowed() -> None:
    """[FORM-16] Formation is held only while the list is complete, since nothing else is missing then."""
    n1 = fresh(3, discovered=False)
    n1.step(FormationAllowed(is_allowed=False))
    assert not n1.raft.is_formation_held
    n1.discovers(*THREE)
    n1.receives(N2, pre_vote(0, formation=True))
    n1.receives(N2, vote(1, formation=True))
    assert (n1.raft.is_formation_held, n1.raft.deadline) == (True, None)
    assert (n1.sent_to(N2), n1.kept.hard_state) == ([], HardState())
    n1.step(FormationAllowed(is_allowed=True))
    n1.tick()
    assert (n1.raft.is_formation_held, n1.raft.role) == (False, Role.PRE_CANDIDATE)


def test_forbidding_formation_abandons_a_pre_vote_round() -> None:
    """[FORM-16] Grants that were already in flight do not make the server lock its list."""
    n1 = fresh(2)
    n1.connects(N2)
    n1.tick()
    (request,) = n1.sent_to(N2)
    assert isinstance(request, PreVoteRequest)
    n1.step(FormationAllowed(is_allowed=False))
    n1.receives(N2, PreVoteResponse(Term(0), Term(0), request.seq, vote_granted=True))
    assert (n1.raft.role, n1.membership_state) == (Role.FOLLOWER, "fresh")


@pytest.mark.parametrize("create", [locked, lambda: member(1)], ids=["locked", "member"])
def test_forbidding_formation_affects_only_fresh_servers(create: Callable[[], Server]) -> None:
    """[FORM-16] The cluster of a locked server may exist already, and need its vote."""
    n1 = create()
    n1.step(FormationAllowed(is_allowed=False))
    n1.tick()
    assert (n1.raft.is_formation_held, n1.raft.role) == (False, Role.PRE_CANDIDATE)


NOT_FOR_FRESH = [
    vote(1),
    vote(1, formation=True, members=members(4)),
    vote(1, formation=True, members=(N1, N2)),
    vote(1, formation=True, members=(N1, N2, server(3, store=9))),
]


@pytest.mark.parametrize("request_", NOT_FOR_FRESH, ids=["no formation", "longer", "shorter", "another store"])
def test_fresh_server_answers_only_formation_requests_for_its_member_list(request_: VoteRequest) -> None:
    """[FORM-4] A fresh server answers only formation requests whose member list equals the one that it
    discovered.
    """
    n1 = fresh(3)
    n1.receives(N2, request_)
    n1.receives(N2, PreVoteRequest(request_.term, 2, Index(0), Term(0), request_.formation, request_.members))
    assert (n1.sent_to(N2), n1.term, n1.membership_state) == ([], 0, "fresh")


def test_a_fresh_server_answers_only_servers_on_the_list() -> None:
    """[FORM-4] [FORM-7] The candidate must itself be on the member list that it proposes."""
    n1 = fresh(3)
    n1.receives(N4, vote(1, formation=True))
    assert (n1.sent_to(N4), n1.term) == ([], 0)


@pytest.mark.parametrize("formation", [True, False])
def test_a_locked_server_votes_in_either_kind_of_election_for_its_own_list(formation: bool) -> None:
    """[FORM-5] A candidate that already has entry 1 holds a regular election, and may need the votes of locked
    servers.
    """
    n1 = locked(3)
    n1.receives(N2, vote(2, last=(2, 2), formation=formation), pre_vote(2, last=(2, 2), formation=formation))
    assert n1.sent_to(N2) == [granted(2), pre_granted(2)]


def test_a_locked_server_votes_for_no_other_list() -> None:
    """[FORM-5]"""
    n1 = locked(3)
    n1.receives(N2, vote(2, last=(2, 2), members=members(4)), pre_vote(2, last=(2, 2), members=(N1, N2)))
    assert n1.sent_to(N2) == [denied(2), pre_denied(2)]
    assert n1.kept.hard_state == HardState(Term(2), None, THREE)


def test_locked_member_list_survives_votes_new_terms_and_entry_1() -> None:
    """[FORM-2]"""
    n1 = locked(3)
    n1.receives(N2, vote(2, formation=True), append(3, entry_one(3)), append(4))
    n1.receives(N3, vote(9, last=(9, 9)))
    assert (n1.kept.hard_state, n1.membership_state) == (HardState(Term(9), N3, THREE), "member")


INCOMPATIBLE: list[tuple[str, Callable[[], Server], Message, Message]] = [
    ("locked, longer list", locked, vote(9, last=(9, 9), members=members(4)), denied(9)),
    ("locked, pre-vote", locked, pre_vote(9, last=(9, 9), members=members(4)), pre_denied(1, asked=9)),
    ("member, longer list", lambda: member(1), vote(9, last=(9, 9), members=members(4)), denied(9)),
    ("member, pre-vote", lambda: member(1), pre_vote(1, last=(9, 9), members=members(5)), pre_denied(1)),
]


@pytest.mark.parametrize(
    ("make", "request_", "answer"), [m[1:] for m in INCOMPATIBLE], ids=[m[0] for m in INCOMPATIBLE]
)
def test_listed_candidate_gets_an_explicit_denial(
    make: Callable[[], Server], request_: Message, answer: Message
) -> None:
    """[TERM-2] [PREVOTE-2] [FORM-5] A candidate on the receiver's member list always gets a response, even if
    it proposes a different list.
    """
    n1 = make()
    n1.receives(N2, request_)
    assert n1.sent_to(N2) == [answer]
