"""Elections, commits and check-quorum while the members change: whose answers count, and who may campaign."""

import pytest

from casty.raft.events import Role
from casty.raft.messages import PreVoteRequest, VoteRequest
from casty.raft.notices import Following, MembersChanged
from casty.raft.types import Configuration, ServerId, Term
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, learner, locked, member, only, with_log
from tests.raft.shorthand import (
    ELECTION,
    N1,
    N2,
    N3,
    N4,
    N5,
    THREE,
    append,
    command,
    configuration,
    denied,
    entry_one,
    granted,
    members,
    members_entry,
    pre_granted,
    pre_vote,
    server,
    vote,
    yes,
)

JOINT = configuration(servers=(N1, N4, N5), outgoing=THREE)
"""A joint configuration in which n4 and n5 replace n2 and n3."""


def joint(me: ServerId = N1) -> Server:
    """Return a server whose log ends with the joint configuration `JOINT`."""
    return with_log(entry_one(1), members_entry(1, JOINT), me=me)


def asked(n: Server, kind: type[PreVoteRequest | VoteRequest]) -> set[ServerId]:
    return {to for to, message, _ in n.outbox if isinstance(message, kind)}


# -------------------------------------------------------------------------------------------- whose votes count


@pytest.mark.parametrize("votes", [(N2, N3), (N4, N5)], ids=["old voters only", "new voters only"])
def test_a_candidate_needs_both_majorities(votes: tuple[ServerId, ...]) -> None:
    """[MEMBERS-3] [VOTE-6] Under a joint configuration, both pre-votes and votes need a majority of the old and
    of the new voters.
    """
    n1 = joint()
    n1.tick()
    ask = only(n1.sent_to(N2), PreVoteRequest)
    for voter in votes:
        n1.receives(voter, yes(ask))
    roles = [n1.role]
    n1.receives(N2, yes(ask))
    n1.receives(N4, yes(ask))
    request = only(n1.sent_to(N3), VoteRequest)
    for voter in votes:
        n1.receives(voter, yes(request))
    roles.append(n1.role)
    n1.receives(N2, yes(request))
    n1.receives(N4, yes(request))
    assert [*roles, n1.role] == [Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER]


def test_a_candidate_asks_the_servers_of_both_lists() -> None:
    """[MEMBERS-5] A candidate requests votes from all voters and outgoing voters, but not from learners."""
    changing = configuration(servers=(N1, N4), outgoing=(N1, N2), learners=(N3,), newcomers=(N5,))
    n1 = with_log(entry_one(1), members_entry(1, changing))
    n1.tick()
    assert asked(n1, PreVoteRequest) == {N2, N4}


def test_the_votes_of_learners_and_newcomers_do_not_count() -> None:
    """[MEMBERS-3]"""
    n1 = with_log(entry_one(1), members_entry(1, configuration(learners=(N4,), newcomers=(N5,))))
    n1.tick()
    ask = only(n1.sent_to(N2), PreVoteRequest)
    n1.receives(N4, yes(ask))
    n1.receives(N5, yes(ask))
    assert n1.role is Role.PRE_CANDIDATE


def test_a_candidate_without_a_vote_does_not_count_itself() -> None:
    """[MEMBERS-3] A candidate that is in neither voter list does not count its own vote."""
    n5 = learner()
    n5.tick()
    ask = only(n5.sent_to(N2), PreVoteRequest)
    n5.receives(N2, yes(ask))
    before = n5.role
    n5.receives(N3, yes(ask))
    request = only(n5.sent_to(N2), VoteRequest)
    n5.receives(N2, yes(request))
    assert (before, n5.role) == (Role.PRE_CANDIDATE, Role.CANDIDATE)
    n5.receives(N3, yes(request))
    assert n5.role is Role.LEADER


# ---------------------------------------------------------------------------------- what a joint leader commits


@pytest.mark.parametrize("one_side", [(N2, N3), (N4, N5)], ids=["old voters only", "new voters only"])
def test_a_leader_commits_with_both_majorities(one_side: tuple[ServerId, ...]) -> None:
    """[MEMBERS-3] [COMMIT-1] Commits need both majorities from the joint entry on, until the final
    configuration is committed (Raft paper, §6).
    """
    n1 = elect(joint())
    acknowledge(n1, *one_side)
    before = n1.commit
    acknowledge(n1, N2, N4)
    assert (before, n1.commit >= 3) == (0, True)


@pytest.mark.parametrize(("answering", "expected"), [((N2, N3), False), ((N4, N5), False), ((N2, N5), True)])
def test_a_leader_that_one_majority_does_not_answer_is_cut_off(
    answering: tuple[ServerId, ...], expected: bool
) -> None:
    """[MEMBERS-3] [LEADER-4] A leader steps down if either majority of a joint configuration is silent, because
    it could not commit.
    """
    n1 = elect(joint())
    acknowledge(n1, *answering)  # the second entry stays uncommitted if one majority is missing
    n1.slow = True
    for _ in range(10):
        n1.jump(ELECTION // 4)
        acknowledge(n1, *answering)
    assert (n1.role is Role.LEADER) is expected


def test_non_voting_leader_does_not_count_itself_toward_commits() -> None:
    """[MEMBERS-3] A leader that is only a learner needs two of the three voters to commit an entry."""
    n5 = elect(learner())
    acknowledge(n5, N2)
    before = n5.commit
    acknowledge(n5, N3)
    assert (before, n5.commit) == (0, 3)


# --------------------------------------------------------------------------------------------- who may campaign


def test_an_outgoing_server_campaigns() -> None:
    """[MEMBERS-5] An outgoing voter may campaign even when its whole log is committed."""
    n2 = joint(N2)
    n2.receives(N1, append(1, prev=(2, 1), commit=2))
    n2.clear_outbox()
    n2.wait(4 * ELECTION)
    assert asked(n2, PreVoteRequest) == {N1, N3, N4, N5}


@pytest.mark.parametrize("now", [configuration(learners=(N4,)), configuration()], ids=["learner", "removed"])
def test_a_server_without_a_vote_campaigns_only_while_its_log_is_not_committed(now: Configuration) -> None:
    """[MEMBERS-5] A non-voter with uncommitted entries may campaign, because it may have the only log that can
    win.
    """
    n4 = with_log(entry_one(1), members_entry(1, configuration(4)), members_entry(1, now), me=N4)
    n4.tick()
    before = n4.role
    n4.receives(N1, append(1, prev=(3, 1), commit=3))
    n4.clear_outbox()
    n4.wait(10 * ELECTION)
    assert (before, n4.role, n4.outbox) == (Role.PRE_CANDIDATE, Role.FOLLOWER, [])


def test_non_voter_forgets_a_silent_leader() -> None:
    """[MEMBERS-5] [MEMBERS-11] A non-voter does not campaign, but must still stop reporting a leader that may
    be long gone.
    """
    n5 = learner()
    n5.receives(N1, append(1, prev=(2, 1), commit=2))
    before = n5.raft.leader
    n5.wait(4 * ELECTION)
    assert (before, n5.raft.leader) == (N1, None)


# -------------------------------------------------------------------------------------------- who grants a vote


def test_vote_request_carries_the_founding_members() -> None:
    """[MEMBERS-4] A vote request identifies its cluster by the founding members, not by the current ones."""
    n1 = joint()
    n1.tick()
    ask = only(n1.sent_to(N2), PreVoteRequest)
    n1.receives(N2, yes(ask))
    n1.receives(N4, yes(ask))
    request = only(n1.sent_to(N2), VoteRequest)
    assert (ask.members, request.members, request.formation) == (THREE, THREE, False)


def test_non_voter_grants_votes() -> None:
    """[MEMBERS-4] A server votes even if its own configuration does not list it, because that configuration may
    be outdated.
    """
    n5 = learner()
    n5.receives(N2, pre_vote(1, last=(2, 1)), vote(2, last=(2, 1)))
    assert n5.sent_to(N2) == [pre_granted(1), granted(2)]


def test_a_candidate_that_the_voter_does_not_know_gets_the_vote() -> None:
    """[MEMBERS-4] [FORM-7] A server votes for a candidate outside its configuration if the candidate has
    announced the same cluster id.
    """
    n1 = member(1)
    n1.discovers(*members(4), formed=[N4])
    n1.receives(N4, pre_vote(1, last=(5, 1)), vote(2, last=(5, 1)))
    assert n1.sent_to(N4) == [pre_granted(1), granted(2)]


def test_locked_server_votes_for_a_member_added_after_formation() -> None:
    """[FORM-5] [MEMBERS-4] A server that has been down since formation votes for newer members, which may need
    its vote to win.
    """
    n1 = locked()
    n1.discovers(*members(4), formed=[N4])
    n1.receives(N4, vote(2, last=(5, 1)), vote(3, last=(5, 1), members=members(4)))
    assert n1.sent_to(N4) == [granted(2), denied(3)]


def test_candidate_with_other_founding_members_gets_no_vote() -> None:
    """[MEMBERS-4] A voter compares a request's member list with the cluster's founding members, not with the
    current ones.
    """
    n1 = joint()
    n1.receives(N4, vote(2, last=(9, 9), members=JOINT.voters))
    assert n1.sent_to(N4) == [denied(2)]


def test_vote_from_a_voters_replacement_disk_does_not_count() -> None:
    """[FORM-1] [MEMBERS-3] Votes are counted by node id and storage id together, not by node id alone."""
    n1 = joint()
    n1.tick()
    ask = only(n1.sent_to(N2), PreVoteRequest)
    for number in (2, 4):
        n1.receives(server(number, store=9), yes(ask))
    assert n1.role is Role.PRE_CANDIDATE


def test_a_server_is_removed_when_its_own_log_says_so() -> None:
    """[MEMBERS-11] A server counts as removed only once a committed configuration in its own log omits it."""
    n3 = with_log(entry_one(1), me=N3)
    n3.receives(N1, append(1, members_entry(1, configuration(2)), prev=(1, 1), commit=1))
    before = list(n3.notices)
    n3.receives(N1, append(1, prev=(2, 1), commit=2))
    assert before == [Following(N1, Term(1))]
    assert n3.notices[1:] == [MembersChanged(N3, configuration(), configuration(2))]


def test_a_removed_server_keeps_its_vote() -> None:
    """[MEMBERS-11] A removed server keeps its term, vote and log, because another server may still request its
    vote.
    """
    n3 = with_log(entry_one(1), members_entry(1, configuration(2)), command(3, 1), me=N3)
    n3.receives(N1, append(1, prev=(3, 1), commit=3))
    n3.receives(N2, vote(2, last=(3, 1)))
    again = n3.restarted()
    again.receives(N1, vote(2, last=(3, 1)))
    assert (again.sent_to(N1), again.terms, again.kept.hard_state.voted_for) == ([denied(2)], (1, 1, 1), N2)
