"""How a leader changes the members, step by step, and what makes it refuse or undo a change."""

from collections.abc import Callable

import pytest

from casty.raft.configuration import decode_configuration
from casty.raft.events import Role
from casty.raft.options import Options
from casty.raft.types import Configuration, Entry, EntryKind, Index, ServerId
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, fresh, member, steady, with_log
from tests.raft.shorthand import (
    ELECTION,
    HEARTBEAT,
    N1,
    N2,
    N3,
    N4,
    N5,
    THREE,
    append,
    configuration,
    entry_one,
    members,
    members_entry,
    server,
    yes,
)

N3_NEW_DISK = server(3, store=9)
"""The server id of n3 after it has lost its disk."""


def run_heartbeats(n: Server, *answering: ServerId, ms: int = HEARTBEAT, times: int = 1) -> None:
    """Advance the clock by `ms` and let these servers acknowledge every request, repeating `times` times."""
    for _ in range(times):
        n.jump(ms)
        for _ in range(3):
            acknowledge(n, *answering)


def history(n: Server) -> list[Configuration]:
    """Return the configurations in the server's log after entry 1, oldest first."""
    entries = n.raft.log.between(Index(2), n.raft.log.last_index)
    return [decode_configuration(entry.data) for entry in entries if entry.kind is EntryKind.MEMBERS]


# ---------------------------------------------------------------------------------------------------- the steps


def test_new_voter_catches_up_before_the_joint_and_final_configurations() -> None:
    """[MEMBERS-8] [MEMBERS-9] A new voter first catches up as a newcomer. The leader then commits the joint and
    the final configuration.
    """
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4])
    run_heartbeats(n1, N2, N3, N4, times=2)
    steps = [configuration(newcomers=(N4,)), configuration(4, outgoing=THREE), configuration(4)]
    assert (history(n1), n1.results) == (steps, ["done"])


@pytest.mark.parametrize(
    ("learn", "remove", "steps"),
    [
        ([], [N3], [configuration(2, outgoing=THREE), configuration(2)]),
        ([N3], [], [configuration(2, outgoing=THREE, learners=(N3,)), configuration(2, learners=(N3,))]),
        ([N4], [], [configuration(learners=(N4,))]),
    ],
    ids=["remove a voter", "a voter becomes a learner", "add a learner"],
)
def test_a_change_without_new_voters_needs_fewer_steps(
    learn: list[ServerId], remove: list[ServerId], steps: list[Configuration]
) -> None:
    """[MEMBERS-8] [MEMBERS-9] Only a change of voters needs a joint configuration, and only new servers need to
    catch up.
    """
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(learn=learn, remove=remove)
    run_heartbeats(n1, N2, N3, N4)
    assert (history(n1), n1.results) == (steps, ["done"])


def test_promoted_learner_skips_the_newcomer_stage() -> None:
    """[MEMBERS-9] A promoted learner is not listed as a newcomer, but it must still have caught up."""
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(learners=(N4,)))))
    acknowledge(n1, N2, N3)
    n1.changes(add=[N4])
    before = history(n1)[1:]
    run_heartbeats(n1, N2, N3, N4)
    assert (before, history(n1)[1:]) == ([], [configuration(4, outgoing=THREE), configuration(4)])


def test_a_lost_disk_is_replaced_by_adding_its_node_again() -> None:
    """[MEMBERS-8] [FORM-1] One change removes n3 with its old storage id and adds n3 with its new one."""
    n1 = steady(1)
    n1.connects(N3_NEW_DISK)
    n1.changes(add=[N3_NEW_DISK])
    run_heartbeats(n1, N2, N3_NEW_DISK, times=2)
    new = (N1, N2, N3_NEW_DISK)
    expected = [configuration(newcomers=(N3_NEW_DISK,)), configuration(servers=new, outgoing=THREE)]
    assert history(n1) == [*expected, configuration(servers=new)]


def test_membership_change_step_waits_for_the_previous_step_to_commit() -> None:
    """[MEMBERS-7]"""
    n1 = steady(1)
    n1.changes(remove=[N3])
    acknowledge(n1, N2)
    run_heartbeats(n1, N3)  # a majority of the old voters, but not of the new ones
    before = len(history(n1))
    run_heartbeats(n1, N2)
    assert (before, len(history(n1))) == (1, 2)


def test_no_op_membership_change_takes_one_entry() -> None:
    """[MEMBERS-7] A change with no effect still commits an entry. Callers may retry a change whose outcome they
    missed.
    """
    n1 = steady(1)
    n1.changes(add=[N2, N3], remove=[N5])
    before = n1.results
    acknowledge(n1, N2)
    assert (before, n1.results, history(n1)) == ([], ["done"], [configuration()])


def test_deposed_leader_does_not_report_a_membership_change_as_done() -> None:
    """[MEMBERS-7] A change is done only when its entry commits, because a newer leader may have changed the
    membership.
    """
    n1 = steady(1)
    n1.changes(add=[N3])
    n1.receives(N2, append(3, prev=(2, 2)))
    assert n1.results == ["uncertain"]


# ----------------------------------------------------------------------------------------------- when it begins


def just_elected(*entries: Entry) -> Server:
    """Return a new leader that knows these entries are committed, but has not yet committed its own no-op."""
    n1 = with_log(*entries)
    n1.receives(N2, append(1, prev=(len(entries), 1), commit=len(entries)))
    return elect(n1)


def while_joint() -> Server:
    n1 = steady(1)
    n1.changes(remove=[N3])
    acknowledge(n1, N2)
    return n1


def while_catching_up() -> Server:
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4])
    acknowledge(n1, N2)
    assert n1.commit == 3
    return n1


def while_handing_over() -> Server:
    n1 = steady(1)
    n1.transfers_leadership(N2)
    return n1


NOT_NOW: dict[str, Callable[[], Server]] = {
    "no leader": lambda: member(1),
    "nothing of its term is committed": lambda: just_elected(entry_one(1)),
    "its configuration is not committed": lambda: elect(
        with_log(entry_one(1), members_entry(1, configuration()))
    ),
    "another change": while_joint,
    "a newcomer that is catching up": while_catching_up,
    "a transfer": while_handing_over,
}


@pytest.mark.parametrize("why", NOT_NOW)
def test_premature_membership_change_is_rejected(why: str) -> None:
    """[MEMBERS-7] A change is rejected until the current configuration is final and committed, and the leader
    has committed an entry of its term. The caller may retry.
    """
    n1 = NOT_NOW[why]()
    before = n1.terms
    n1.changes(remove=[N2])
    assert (n1.results, n1.terms) == (["busy"], before)


def test_a_server_that_is_not_connected_cannot_be_added() -> None:
    """[MEMBERS-9] The leader cannot add a disconnected node, because it does not know the node's storage id."""
    n1 = steady(1)
    n1.changes(add=[N4])
    assert (n1.results, n1.terms) == (["busy"], (1, 2))


def test_membership_change_keeps_a_disconnected_voter() -> None:
    """[MEMBERS-8] A change affects only the nodes that it names.

    A disconnected voter cannot be added again, because it may return with a new disk that was not replaced.
    """
    n1 = steady(1, size=5)
    n1.disconnects(N5)
    n1.changes(add=[N5])
    n1.changes(remove=[N4])
    run_heartbeats(n1, N2, N3)
    now = configuration(servers=(N1, N2, N3, N5))
    assert (n1.results, n1.configuration) == (["busy", "done"], now)


def test_a_cluster_keeps_at_least_one_voter() -> None:
    """[MEMBERS-1]"""
    n1 = steady(1)
    n1.changes(remove=THREE)
    assert (n1.results, n1.terms) == (["refused"], (1, 2))


# ----------------------------------------------------------------------------------------------- slow newcomers


def test_a_newcomer_that_does_not_answer_is_removed_again() -> None:
    """[MEMBERS-9] The leader removes a new server that does not catch up in time, using only the old voters'
    quorum.
    """
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4], timeout=2000)
    run_heartbeats(n1, N2, N3, times=6)
    before = n1.results
    run_heartbeats(n1, N2, N3, times=2)
    assert (before, n1.results) == ([], ["refused"])
    assert history(n1) == [configuration(newcomers=(N4,)), configuration()]


def test_a_newcomer_that_falls_behind_must_catch_up_first() -> None:
    """[MEMBERS-9] A catch-up round that takes longer than an election timeout is followed by another round
    (Raft thesis §4.2.1).
    """
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4])
    acknowledge(n1, N2, N3)
    late = n1.appends(N4)
    run_heartbeats(n1, N2, N3, times=4)
    n1.proposes(b"x")
    for request in late:
        n1.receives(N4, yes(request))
    for request in n1.appends(N4):
        n1.receives(N4, yes(request, upto=3))  # it is alive, but has not stored the command
    acknowledge(n1, N2, N3)
    before = n1.configuration
    run_heartbeats(n1, N2, N3, N4)
    assert (before, n1.configuration) == (configuration(newcomers=(N4,)), configuration(4))


def test_membership_change_waits_for_a_majority_of_the_new_voters() -> None:
    """[MEMBERS-9] A majority of the new voters must answer a fresh request before the change proceeds.

    Otherwise n3 could be removed just after n2 lost its disk, leaving n1 unable to commit.
    """
    n1 = steady(1)
    n1.proposes(b"x")
    earlier = n1.appends(N2)
    n1.changes(remove=[N3], timeout=1500)
    for request in earlier:
        n1.receives(N2, yes(request))
    at_first = history(n1)
    acknowledge(n1, N2)
    assert (at_first, history(n1)) == ([], [configuration(2, outgoing=THREE)])
    n1 = steady(1)
    run_heartbeats(n1, N3, times=4)
    n1.changes(remove=[N3], timeout=1500)
    run_heartbeats(n1, N3, times=2)
    before = n1.results
    run_heartbeats(n1, N3, times=4)
    assert (before, n1.results, history(n1)) == ([], ["refused"], [])


def test_stale_responses_do_not_count_toward_the_new_voters_majority() -> None:
    """[MEMBERS-9] The new voters must answer within one election timeout, because n2 may be gone by the time n3
    answers.
    """
    n1 = steady(1, size=5)
    n1.changes(remove=[N5])
    acknowledge(n1, N2)
    run_heartbeats(n1, N3, ms=ELECTION + 1)
    before = history(n1)
    acknowledge(n1, N2)
    assert (before, history(n1)) == ([], [configuration(4, outgoing=members(5))])


def test_a_voter_that_is_lost_after_its_answer_does_not_count() -> None:
    """[MEMBERS-9] A response counts only while its sender is connected. Without n4 and n5, the new voters have
    no majority.
    """
    n1 = steady(1, size=5)
    n1.changes(remove=[N3], timeout=3000)
    acknowledge(n1, N4)
    n1.disconnects(N4)
    n1.disconnects(N5)
    acknowledge(n1, N2)
    run_heartbeats(n1, N2, N3, times=12)
    assert (n1.results, history(n1)) == (["refused"], [])


def test_new_server_that_disappears_after_catching_up_is_not_promoted() -> None:
    """[MEMBERS-9] Every new voter must answer again after catching up, or the cluster could be left with no
    fault tolerance.
    """
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4], timeout=3000)
    acknowledge(n1, N4, N2)
    n1.disconnects(N4)
    run_heartbeats(n1, N2, N3, times=12)
    assert (n1.results, n1.configuration) == (["refused"], configuration())


def test_membership_change_fails_if_the_new_server_loses_its_disk() -> None:
    """[MEMBERS-9] [FORM-1] The change fails because the server that was joining no longer exists."""
    n1 = steady(1)
    n1.connects(N4)
    n1.changes(add=[N4])
    acknowledge(n1, N2, N3)
    n1.connects(server(4, store=9))
    run_heartbeats(n1, N2, N3)
    assert (n1.results, n1.configuration) == (["refused"], configuration())


def test_change_cannot_be_undone_after_the_joint_configuration() -> None:
    """[MEMBERS-9] Once the joint configuration is in the log, the change continues regardless of
    its timeout.
    """
    n1 = steady(1)
    n1.changes(remove=[N3], timeout=1)
    acknowledge(n1, N2)
    run_heartbeats(n1, N3, times=4)
    before = n1.results, n1.configuration
    run_heartbeats(n1, N2)
    assert before == ([], configuration(2, outgoing=THREE))
    assert (n1.results, n1.configuration) == (["done"], configuration(2))


# -------------------------------------------------------------------------------------------------- new leaders


def test_new_leader_completes_a_joint_configuration() -> None:
    """[MEMBERS-8] A new leader that finds a joint configuration completes the change."""
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(4, outgoing=THREE))))
    acknowledge(n1, N2, N3)
    run_heartbeats(n1, N2, N3)
    assert (n1.configuration, n1.results) == (configuration(4), [])


def test_a_new_leader_removes_the_newcomers() -> None:
    """[MEMBERS-9] A new leader removes servers that were still catching up. Their caller was told that the
    outcome is unknown.
    """
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(newcomers=(N4,)))))
    before = n1.configuration
    acknowledge(n1, N2)
    assert (before, n1.configuration) == (configuration(newcomers=(N4,)), configuration())


def test_new_leader_commits_in_its_term_before_resuming_a_membership_change() -> None:
    """[MEMBERS-7] A new leader must commit an entry of its own term first, even if the joint configuration is
    committed.
    """
    n1 = just_elected(entry_one(1), members_entry(1, configuration(4, outgoing=THREE)))
    acknowledge(n1, N4)
    before = n1.configuration
    acknowledge(n1, N2, N3)
    assert (before, n1.configuration) == (configuration(4, outgoing=THREE), configuration(4))


def test_caller_of_a_deposed_leader_gets_an_unknown_outcome() -> None:
    """[MEMBERS-7] [MEMBERS-8] The outcome is unknown because the next leader may either complete the change or
    undo it.
    """
    n1 = steady(1)
    n1.changes(remove=[N3])
    n1.receives(N2, append(3, prev=(2, 2)))
    assert (n1.role, n1.results) == (Role.FOLLOWER, ["uncertain"])


# --------------------------------------------------------------------------------------------------- lost disks


def automatic() -> Server:
    return steady(1, options=Options(expected_size=3, replace_lost_disks=True))


def test_a_lost_disk_is_replaced_after_five_election_timeouts() -> None:
    """[MEMBERS-12] The leader replaces a member that stays unreachable while its node is connected with a new
    storage id.
    """
    n1 = automatic()
    run_heartbeats(n1, N2, N3)
    n1.connects(N3_NEW_DISK)
    run_heartbeats(n1, N2, N3_NEW_DISK, times=5 * ELECTION // HEARTBEAT)
    before = n1.configuration
    run_heartbeats(n1, N2, N3_NEW_DISK, times=3)
    assert (before, n1.configuration) == (configuration(), configuration(servers=(N1, N2, N3_NEW_DISK)))


def test_lost_disk_of_a_learner_is_replaced_automatically() -> None:
    """[MEMBERS-12] The leader replaces a learner whose node returns with a new disk, and no quorum changes."""
    n1 = automatic()
    copy = server(4, store=9)
    n1.connects(N4)
    n1.changes(learn=[N4])
    run_heartbeats(n1, N2, N3, N4)
    n1.connects(copy)
    run_heartbeats(n1, N2, N3, copy, times=20)
    assert history(n1) == [configuration(learners=(N4,)), configuration(learners=(copy,))]


def test_a_voter_that_is_merely_away_is_not_replaced() -> None:
    """[MEMBERS-12] A voter is not replaced if its node has no new disk, or if the old disk returns in time."""
    n1 = automatic()
    n1.disconnects(N3)
    run_heartbeats(n1, N2, times=40)
    for _ in range(5):
        n1.connects(N3_NEW_DISK)
        run_heartbeats(n1, N2, N3_NEW_DISK, times=10)
        n1.connects(N3)
        run_heartbeats(n1, N2, N3)
    assert history(n1) == []


def test_automatic_disk_replacement_is_off_by_default() -> None:
    """[MEMBERS-12]"""
    n1 = steady(1)
    n1.connects(N3_NEW_DISK)
    run_heartbeats(n1, N2, N3_NEW_DISK, times=40)
    assert history(n1) == []


def test_a_replacement_that_fails_is_tried_again() -> None:
    """[MEMBERS-12] The leader retries if the replacement server also loses its disk before it
    becomes a voter.
    """
    n1 = automatic()
    second = server(3, store=8)
    n1.connects(N3_NEW_DISK)
    run_heartbeats(n1, N2, times=20)
    assert n1.configuration.newcomers == (N3_NEW_DISK,)
    n1.connects(second)
    run_heartbeats(n1, N2, second, times=25)
    assert n1.configuration == configuration(servers=(N1, N2, second))


# ----------------------------------------------------------------------------------------------------- clusters


def test_a_cluster_of_one_grows_and_shrinks() -> None:
    """[MEMBERS-3] [MEMBERS-8] A single-server cluster can grow to two servers and shrink back to one."""
    n1 = fresh(1)
    n1.tick()
    n1.connects(N2)
    n1.changes(add=[N2])
    run_heartbeats(n1, N2, times=2)
    grown = n1.configuration.voters
    n1.changes(remove=[N2])
    run_heartbeats(n1, N2, times=2)
    assert (grown, n1.configuration.voters, n1.results) == ((N1, N2), (N1,), ["done", "done"])
