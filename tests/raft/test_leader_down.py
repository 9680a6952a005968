"""Fast failover in the core: what a follower does when its leader is reported down."""

import pytest

from casty.raft.events import LeaderDown, Role
from casty.raft.types import ServerId
from tests.raft.harness import Server
from tests.raft.servers import member
from tests.raft.shorthand import ELECTION, N1, N2, N3, append, pre_denied, pre_granted, pre_vote


def follower_of_n2(me: ServerId = N1) -> Server:
    follower = member(1, me=me)
    follower.receives(N2, append(1, prev=(1, 1)))
    return follower


def assert_still_follows(n1: Server) -> None:
    n1.receives(N3, pre_vote(1, last=(1, 1)))
    n1.wait(ELECTION - 1)
    assert n1.sent_to(N3) == [pre_denied(1)]


@pytest.mark.parametrize(("me", "turn"), [(N1, 1), (N3, 2)])
def test_voters_stagger_their_pre_votes_when_the_leader_is_down(me: ServerId, turn: int) -> None:
    """[ELECT-1] [PREVOTE-1]"""
    follower = follower_of_n2(me)
    follower.step(LeaderDown(N2))
    follower.tick()
    assert (follower.now, follower.role, follower.term) == (turn * ELECTION // 20, Role.PRE_CANDIDATE, 1)


def test_pre_vote_is_granted_as_soon_as_the_leader_is_down() -> None:
    """[PREVOTE-2]"""
    n1 = follower_of_n2()
    n1.step(LeaderDown(N2))
    n1.receives(N3, pre_vote(1, last=(1, 1)))
    assert n1.sent_to(N3) == [pre_granted(1)]


def test_request_from_the_leader_cancels_fast_failover() -> None:
    """[ELECT-2] [PREVOTE-2]"""
    n1 = follower_of_n2()
    n1.step(LeaderDown(N2))
    n1.receives(N2, append(1, prev=(1, 1)))
    assert_still_follows(n1)


def test_leader_down_report_about_another_server_is_ignored() -> None:
    """[ELECT-1] A follower ignores a report that a server other than its current leader is down."""
    n1 = follower_of_n2()
    n1.step(LeaderDown(N3))
    assert_still_follows(n1)
