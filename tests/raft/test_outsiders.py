"""Servers outside the configuration: which of their messages are handled, and how they join."""

from collections.abc import Callable, Iterable

import pytest

from casty.raft.events import Discovered, Role
from casty.raft.messages import Message
from casty.raft.notices import CannotForm, MemberReplaced, WaitingToBeAdded
from casty.raft.types import ClusterId, HardState, ServerId, Term
from tests.raft.harness import Server
from tests.raft.servers import fresh, leader, learner, locked, member
from tests.raft.shorthand import (
    N1,
    N1_NEW_DISK,
    N2,
    N3,
    N4,
    THREE,
    append,
    configuration,
    denied,
    entry_one,
    install,
    log,
    members,
    pre_denied,
    pre_vote,
    refusal,
    server,
    snapshot,
    success,
    vote,
    wants,
)

REQUESTS: list[Message] = [
    vote(9, last=(9, 9)),
    pre_vote(9, last=(9, 9)),
    append(9, prev=(1, 1)),
    install(9, snapshot(9, 9)),
]
STANDINGS: dict[str, Callable[[], Server]] = {
    "locked": locked,
    "member": lambda: member(1),
    "leader": lambda: leader(1),
    "learner": learner,
}
RESPONSES: list[Message] = [
    denied(9, asked=1),
    pre_denied(9, asked=1),
    refusal(9, asked=1),
    wants(9, 1, 0, asked=1),
]


@pytest.mark.parametrize("outsider", [N4, server(2, store=9)], ids=["unknown", "n2 with another disk"])
@pytest.mark.parametrize("message", REQUESTS + RESPONSES, ids=lambda m: type(m).__name__)
@pytest.mark.parametrize("membership_state", STANDINGS)
def test_term_of_a_non_member_is_ignored(membership_state: str, message: Message, outsider: ServerId) -> None:
    """[FORM-7] A server drops Raft messages from non-members before it looks at their term."""
    n1 = STANDINGS[membership_state]()
    n1.clear_outbox()
    before = (n1.raft.status(), n1.raft.deadline, n1.kept)
    n1.receives(outsider, message)
    assert (n1.sent_to(outsider), (n1.raft.status(), n1.raft.deadline, n1.kept)) == ([], before)


@pytest.mark.parametrize("message", REQUESTS, ids=lambda m: type(m).__name__)
def test_an_outsider_is_told_that_it_is_not_a_member(message: Message) -> None:
    """[FORM-7] [PREVOTE-2] The error tells the non-member's operator why the server is being ignored
    (NOT_A_MEMBER).
    """
    n1 = member(1)
    n1.receives(N4, message)
    assert n1.sent_errors() == [("NOT_A_MEMBER", "FORM-7")]
    assert n1.warned("n4", "not a member of the cluster")


def test_non_member_is_not_accepted_as_leader() -> None:
    """[FORM-7] [ELECT-2] Requests from a non-member that claims to lead do not stop a server from
    campaigning.
    """
    n1 = member(1)
    for _ in range(10):
        n1.receives(N4, append(1, prev=(1, 1)))
        n1.wait(300)
    assert (n1.role, n1.raft.leader) == (Role.PRE_CANDIDATE, None)


FROM_CLIENTS: list[Message] = [append(9, prev=(7, 9)), append(9, *log(1)), install(9, snapshot(9, 9))]


@pytest.mark.parametrize("message", FROM_CLIENTS, ids=["heartbeat", "entry 1", "snapshot"])
def test_fresh_server_follows_only_a_peer_that_connected_as_a_member(message: Message) -> None:
    """[FORM-12] A client cannot disable a fresh server by claiming to lead in the highest possible term."""
    n1 = fresh(me=N1_NEW_DISK)
    n1.receives(N4, message)
    assert (n1.sent_to(N4), n1.sent_errors(), n1.kept.hard_state) == (
        [],
        [("NOT_A_MEMBER", "FORM-12")],
        HardState(Term(0)),
    )
    assert n1.warned("n4", "has not identified itself", "as a member")


@pytest.mark.parametrize("response", RESPONSES, ids=lambda m: type(m).__name__)
def test_fresh_server_ignores_the_term_of_an_unsolicited_response(response: Message) -> None:
    """[FORM-12] A fresh server ignores an unsolicited response, including its term."""
    n1 = fresh()
    n1.receives(N4, response)
    assert n1.kept.hard_state == HardState(Term(0))


OTHER_ELECTIONS: list[Message] = [
    vote(9),
    pre_vote(9),
    vote(9, formation=True, members=(N1, N2, N4)),
    pre_vote(9, formation=True, members=(N1, N2, N4)),
]


@pytest.mark.parametrize("question", OTHER_ELECTIONS, ids=lambda m: type(m).__name__)
def test_fresh_server_ignores_a_vote_request_for_another_member_list(question: Message) -> None:
    """[FORM-12] A fresh server neither answers a vote request for another member list nor adopts its term."""
    n1 = fresh()
    n1.receives(N2, question)
    assert (n1.outbox, n1.kept.hard_state) == ([], HardState(Term(0)))


# ---------------------------------------------------------------------------------- servers of the same cluster


@pytest.mark.parametrize("make", [lambda: member(1), locked], ids=["member", "locked"])
def test_server_follows_an_unknown_leader_with_the_same_cluster_id(make: Callable[[], Server]) -> None:
    """[FORM-7] [MEMBERS-10] [ELECT-2] A server follows a leader that joined while it was down, if that leader
    has announced the same cluster id.
    """
    n1 = make()
    n1.discovers(*members(4), formed=[N4])
    n1.receives(N4, append(5, prev=(7, 5)))
    assert (n1.sent_errors(), n1.raft.leader, n1.term) == ([], N4, 5)


def test_a_member_does_not_hear_the_leader_of_another_cluster() -> None:
    """[FORM-7] A member ignores an unknown leader that has announced a different cluster id."""
    n1 = member(1)
    n1.step(Discovered(frozenset(members(4)), {N4: ClusterId(b"d" * 16)}))
    n1.receives(N4, append(5, prev=(1, 1)))
    assert (n1.sent_errors(), n1.term) == ([("NOT_A_MEMBER", "FORM-7")], 1)


# ------------------------------------------------------------------------------------------- how a server joins


def joining(*, formed: Iterable[ServerId] = (N2,)) -> Server:
    """Return a fresh n4 that has discovered n1 to n3, of which those in `formed` have announced the
    cluster id.
    """
    n4 = fresh(me=N4, discovered=False)
    n4.discovers(*members(4), formed=formed)
    n4.notices.clear()
    return n4


def test_a_fresh_server_joins_by_the_log_of_a_cluster_that_has_formed() -> None:
    """[FORM-13] A fresh server accepts a cluster's log even before the configuration lists it."""
    n4 = joining()
    n4.receives(N2, append(3, *log(1, 1, 2), commit=2))
    assert (n4.sent_to(N2), n4.membership_state, n4.commit) == ([success(3, 3)], "member", 2)


def test_a_fresh_server_joins_by_a_snapshot() -> None:
    """[FORM-13] [SNAP-6] A fresh server can join from a snapshot, because the leader may have compacted entry
    1.
    """
    n4 = joining()
    now = configuration(newcomers=(N4,))
    n4.receives(N2, install(3, snapshot(7, 2, now=now)))
    assert (n4.membership_state, n4.raft.log.last_index, n4.configuration) == ("member", 7, now)


def test_a_fresh_server_takes_no_log_before_something_is_committed() -> None:
    """[FORM-13] A fresh server accepts entries only from a request whose commit index is at least 1."""
    n4 = joining()
    n4.receives(N2, append(3, *log(1, 1)))
    assert (n4.sent_to(N2), n4.sent_errors()) == ([refusal(3)], [("BAD_FORMATION", "FORM-8")])
    assert n4.warned("committed nothing")


@pytest.mark.parametrize("formed", [(), (N3,)], ids=["no server", "another server"])
def test_a_fresh_server_takes_a_log_only_from_a_server_of_that_cluster(formed: tuple[ServerId, ...]) -> None:
    """[FORM-13] A fresh server accepts entries only if their sender has announced the cluster id that they
    contain.
    """
    n4 = joining(formed=formed)
    n4.receives(N2, append(3, *log(1, 1), commit=1), install(3, snapshot(7, 2)))
    assert (n4.sent_errors(), n4.membership_state) == (2 * [("BAD_FORMATION", "FORM-8")], "fresh")


def test_founding_member_with_an_empty_log_refuses_to_join() -> None:
    """[FORM-13] A founding member with an empty log must have lost data, so it refuses to join rather than risk
    voting twice.
    """
    n1 = fresh()
    n1.discovers(*THREE, formed=[N2])
    n1.receives(N2, append(1, entry_one(1), commit=1), install(1, snapshot(5, 1)))
    assert (n1.sent_errors(), n1.membership_state) == (2 * [("BAD_FORMATION", "FORM-8")], "fresh")
    assert n1.warned("no record of its vote", "stale")


def test_fresh_server_does_not_form_a_cluster_beside_an_existing_one() -> None:
    """[FORM-4] [FORM-11] A fresh server that discovers an existing cluster waits, and logs how to add it."""
    n1 = fresh()
    n1.tick()
    n1.discovers(*THREE, formed=[N2])
    n1.receives(N3, vote(1, formation=True), pre_vote(0, formation=True))
    assert (n1.role, n1.raft.deadline, n1.sent_to(N3)[1:], n1.term) == (Role.FOLLOWER, None, [], 0)
    assert n1.notices == [WaitingToBeAdded(N1, (N2,))]
    assert n1.warned("waits to be added", "casty members add n1")


def test_a_server_with_an_old_term_and_no_list_keeps_its_term() -> None:
    """[FORM-2] [TERM-1] A FRESH server can have a term, which it may have learned from a leader whose log it
    refused.
    """
    n1 = fresh()
    n1.receives(N2, append(7, entry_one(7)))
    assert (n1.membership_state, n1.kept.hard_state) == ("fresh", HardState(Term(7)))


# ---------------------------------------------------------------------------------------- what is said about it


def test_surplus_discovered_servers_are_logged() -> None:
    """[FORM-11] A server that discovers more nodes than expected logs their ids."""
    n1 = fresh(3)
    n1.discovers(*THREE, N4)
    assert n1.notices == [CannotForm(3, (*THREE, N4))]
    assert n1.warned("cluster of 3", "4 servers", "n1", "n2", "n3", "n4")


def test_lost_disk_during_formation_is_logged_with_a_remedy() -> None:
    """[FORM-11] The log line names the member with the new disk and the remedy, and warns if data may have been
    committed.
    """
    n1 = locked(3)
    n1.discovers(N1, N2, server(3, store=9))
    assert n1.notices == [MemberReplaced(N3, (server(3, store=9),))]
    assert n1.warned(f"{N3}", f"{server(3, store=9)}", "nothing was committed", "wipe nothing")


def test_a_locked_member_that_is_merely_away_is_not_called_lost() -> None:
    """[FORM-11] A disconnected member is not reported as lost, because it may return with the same disk."""
    n1 = locked(3)
    n1.discovers(N1, N2)
    assert n1.notices == []


def test_member_logs_no_discovery_warnings() -> None:
    """[FORM-11] Once a cluster has formed, its members do not warn about the servers that they discover."""
    n1 = member(1)
    n1.discovers(*THREE, N4)
    assert n1.notices == []


def test_node_with_a_new_disk_triggers_no_surplus_server_warning() -> None:
    """[FORM-4] [FORM-11] No warning is needed, because the node's previous storage id is forgotten after three
    seconds.
    """
    n1 = fresh(3)
    n1.discovers(*THREE, server(2, store=9))
    assert n1.notices == []
