"""Leadership transfer, on both the leader and the target."""

import pytest

from casty.raft.events import Role
from casty.raft.messages import TimeoutNow, VoteRequest
from casty.raft.notices import StepDownReason, SteppedDown
from casty.raft.types import ServerId, Term
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, learner, member, only, steady, with_log
from tests.raft.shorthand import (
    ELECTION,
    HEARTBEAT,
    N1,
    N2,
    N3,
    N4,
    append,
    configuration,
    entry_one,
    members_entry,
    vote,
    yes,
)


def timeout_now_messages(n: Server, peer: ServerId) -> list[TimeoutNow]:
    """Take the messages sent to `peer`, and return the TimeoutNow messages among them."""
    return [message for message in n.sent_to(peer) if isinstance(message, TimeoutNow)]


# --------------------------------------------------------------------------------------------------- the leader


def test_up_to_date_transfer_target_gets_timeout_now_immediately() -> None:
    """[TRANSFER-1] The leader sends an up-to-date target exactly one TIMEOUT_NOW, which carries its term."""
    n1 = steady(1)
    n1.transfers_leadership(N3)
    first = timeout_now_messages(n1, N3)
    n1.wait(HEARTBEAT)
    assert (first, timeout_now_messages(n1, N3), timeout_now_messages(n1, N2), n1.results) == (
        [TimeoutNow(Term(2))],
        [],
        [],
        [],
    )


def test_leadership_transfer_waits_for_the_target_to_catch_up() -> None:
    """[TRANSFER-1] The target needs the leader's whole log, or it could not win the election."""
    n1 = steady(1)
    n1.proposes(b"x")
    (request,) = n1.appends(N3)
    n1.transfers_leadership(N3)
    before = timeout_now_messages(n1, N3)
    n1.receives(N3, yes(request))
    assert (before, len(timeout_now_messages(n1, N3))) == ([], 1)


def test_leadership_transfer_waits_for_the_log_to_commit() -> None:
    """[TRANSFER-1] The leader commits its log before a transfer, so that it can report the outcome of every
    command.
    """
    n1 = steady(1, size=5)
    n1.proposes(b"x")
    n1.transfers_leadership(N3)
    acknowledge(n1, N3)
    before = timeout_now_messages(n1, N3)
    acknowledge(n1, N2)
    assert (before, len(timeout_now_messages(n1, N3)), n1.applied_data[-1:]) == ([], 1, [b"x"])


def test_leader_refuses_commands_during_a_transfer() -> None:
    """[TRANSFER-1] The leader refuses commands during a transfer, which guarantees that they were
    not appended.
    """
    n1 = steady(1)
    n1.transfers_leadership()
    n1.proposes(b"x")
    assert (n1.refused, n1.terms) == ([b"x"], (1, 2))


def test_the_voter_with_the_longest_log_is_chosen() -> None:
    """[TRANSFER-1] Without a named target, the leader picks the voter that needs the least catching up, and
    never a learner.
    """
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(learners=(N4,)))))
    for _ in range(3):
        acknowledge(n1, N3, N4)
    n1.transfers_leadership()
    assert [len(timeout_now_messages(n1, each)) for each in (N2, N3, N4)] == [0, 1, 0]


def test_leader_resumes_after_a_transfer_times_out() -> None:
    """[TRANSFER-1] The leader resumes if it sees no higher term within an election timeout, although the target
    may still win.

    It then accepts commands again (LEADER-13).
    """
    n1 = steady(1)
    n1.transfers_leadership(N3)
    for _ in range(4):
        n1.jump(HEARTBEAT)
        acknowledge(n1, N2)
    n1.proposes(b"x")
    assert (n1.role, n1.results, n1.refused, n1.terms) == (Role.LEADER, ["uncertain"], [], (1, 2, 2))


def test_leadership_transfer_completes_on_a_higher_term() -> None:
    """[TRANSFER-1] The transfer completes when the target's vote request brings a higher term."""
    n1 = steady(1)
    n1.transfers_leadership(N3)
    n1.receives(N3, vote(3, last=(2, 2)))
    assert (n1.role, n1.results) == (Role.FOLLOWER, ["done"])


def test_a_leader_that_is_cut_off_does_not_claim_that_it_has_handed_over() -> None:
    """[TRANSFER-1] [LEADER-4] A leader that steps down for lack of a majority cannot know whether the transfer
    succeeded.
    """
    n1 = steady(1)
    n1.later(2 * ELECTION)
    n1.transfers_leadership(N3)
    n1.wait(0)
    assert (n1.role, n1.results) == (Role.FOLLOWER, ["uncertain"])


def refusing(how: str) -> Server:
    if how == "no leader":
        return member(1)
    n1 = steady(1)
    if how == "disconnected":
        n1.disconnects(N3)
    elif how == "under way":
        n1.transfers_leadership(N2)
    elif how == "a learner":
        n1.changes(learn=[N3])
        acknowledge(n1, N2)
    return n1


@pytest.mark.parametrize("how", ["no leader", "disconnected", "under way", "a learner"])
def test_a_transfer_that_cannot_succeed_is_refused_at_once(how: str) -> None:
    """[TRANSFER-1] A transfer needs a reachable voter as its target, and only one transfer can run
    at a time.
    """
    n1 = refusing(how)
    n1.transfers_leadership(N3)
    assert (n1.results, timeout_now_messages(n1, N3)) == (["busy"], [])


def test_leadership_transfer_to_self_succeeds() -> None:
    """[TRANSFER-1] A transfer to the current leader is already complete."""
    n1 = steady(1)
    n1.transfers_leadership(N1)
    n1.proposes(b"x")
    assert (n1.results, n1.refused, n1.role) == (["done"], [], Role.LEADER)


def test_no_membership_change_step_runs_during_a_transfer() -> None:
    """[TRANSFER-1] [MEMBERS-7] A new entry during a transfer would leave the target's log too short to win the
    election.
    """
    n1 = steady(1)
    n1.changes(remove=[N2])
    acknowledge(n1, N3)
    n1.transfers_leadership(N3)
    acknowledge(n1, N2, N3)
    during = n1.configuration.outgoing, len(timeout_now_messages(n1, N3))
    for _ in range(5):
        n1.jump(HEARTBEAT)
        acknowledge(n1, N2, N3)
    assert (during, n1.results) == (((N1, N2, N3), 1), ["uncertain", "done"])


# --------------------------------------------------------------------------------------------- the other server


def test_transfer_target_campaigns_without_a_pre_vote() -> None:
    """[TRANSFER-2] The target skips the pre-vote, which servers that still hear the old leader would deny."""
    n2 = member(1, me=N2)
    n2.receives(N1, append(1, prev=(1, 1)), TimeoutNow(Term(1)))
    said = n2.sent_to(N3)
    assert [type(message) for message in said] == [VoteRequest]
    assert (only(said, VoteRequest).term, n2.role) == (2, Role.CANDIDATE)


@pytest.mark.parametrize(
    ("sender", "term"), [(N3, 1), (N1, 0), (N1, 2)], ids=["no leader", "an old term", "a later term"]
)
def test_timeout_now_from_a_non_leader_or_another_term_is_ignored(sender: ServerId, term: int) -> None:
    """[TRANSFER-2] A TIMEOUT_NOW that is not from the current leader and term is ignored, including
    its term.
    """
    n2 = member(1, me=N2)
    n2.receives(N1, append(1, prev=(1, 1)))
    n2.receives(sender, TimeoutNow(Term(term)))
    assert (n2.role, n2.term, n2.sent_to(N3)) == (Role.FOLLOWER, 1, [])


def test_server_that_may_not_campaign_ignores_timeout_now() -> None:
    """[TRANSFER-2] A server that is not eligible to campaign (MEMBERS-5) starts no election when it
    receives TIMEOUT_NOW.
    """
    n5 = learner()
    n5.receives(N1, append(1, prev=(2, 1), commit=2), TimeoutNow(Term(1)))
    assert (n5.role, n5.sent_to(N2)) == (Role.FOLLOWER, [])


def test_voters_grant_votes_while_the_old_leader_is_alive() -> None:
    """[TRANSFER-2] [VOTE-2] Hearing from a leader makes a server deny pre-votes (PREVOTE-2), but not votes."""
    n2 = member(1, me=N2)
    n2.receives(N1, append(1, prev=(1, 1)))
    n2.receives(N3, vote(2, last=(1, 1)))
    assert n2.kept.hard_state.voted_for == N3


# -------------------------------------------------------------------------------------- a leader without a vote


def test_a_leader_that_was_removed_transfers_leadership() -> None:
    """[MEMBERS-10] A removed leader transfers leadership only once its removal is committed, so that the others
    have the entry.
    """
    n1 = steady(1)
    n1.changes(remove=[N1])
    acknowledge(n1, N2, N3)  # shows that they are alive
    acknowledge(n1, N2, N3)  # the joint entry
    acknowledge(n1, N2)
    before = (
        n1.configuration.has_vote(N1),
        [to for to, message, _ in n1.outbox if message == TimeoutNow(Term(2))],
    )
    acknowledge(n1, N3)
    asked = [to for to, message, _ in n1.outbox if message == TimeoutNow(Term(2))]
    assert (before, len(asked), n1.results) == ((False, []), 1, ["done"])


def test_a_leader_that_was_removed_steps_down_if_no_server_takes_over() -> None:
    """[MEMBERS-10] The removed leader becomes a follower in the same term, sends nothing more and does not
    campaign.
    """
    n1 = steady(1)
    n1.changes(remove=[N1])
    while n1.role is Role.LEADER:
        acknowledge(n1, N2, N3)
        n1.clear_outbox()
        n1.jump(HEARTBEAT)
    assert (n1.term, n1.outbox, n1.notices[-1]) == (2, [], SteppedDown(Term(2), StepDownReason.REMOVED))
    n1.wait(10 * ELECTION)
    assert n1.outbox == []


def test_a_learner_that_had_to_lead_transfers_leadership() -> None:
    """[MEMBERS-10] [MEMBERS-5] A learner that was elected because it had the newest log transfers leadership
    once that log is committed.
    """
    n5 = elect(learner())
    acknowledge(n5, N2, N3)
    assert (n5.commit, len(timeout_now_messages(n5, N2)) + len(timeout_now_messages(n5, N3))) == (3, 1)
