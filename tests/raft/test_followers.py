"""Which servers a leader sends its log to, while members join, leave and lose their disks."""

import pytest

from casty.raft.types import ServerId
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, fresh, leader, learner, steady, with_log
from tests.raft.shorthand import (
    HEARTBEAT,
    N1,
    N2,
    N3,
    N4,
    N5,
    THREE,
    configuration,
    entry_one,
    members,
    members_entry,
    no,
    server,
    yes,
)

N3_NEW_DISK = server(3, store=9)
"""The server id of n3 after it has lost its disk."""


def beat(n: Server, *answering: ServerId) -> set[ServerId]:
    """Return the recipients of the next heartbeat, after `answering` (by default, all of them)
    acknowledge it.
    """
    n.clear_outbox()
    n.jump(HEARTBEAT)
    asked = {message.to for message in n.outbox}
    acknowledge(n, *answering or asked)
    return asked


def without_n3() -> Server:
    """Return the leader n1 just after it has committed the removal of n3, which has not responded meanwhile."""
    n1 = steady(1)
    n1.changes(remove=[N3])
    n1.sent_to(N3)
    acknowledge(n1, N2)  # shows that it is alive
    acknowledge(n1, N2)  # the joint entry
    acknowledge(n1, N2)  # the final one
    assert (n1.results, n1.configuration) == (["done"], configuration(2))
    return n1


def test_all_servers_of_the_configuration_get_the_log() -> None:
    """[MEMBERS-6] The leader replicates to voters, outgoing voters, learners and newcomers."""
    changing = configuration(servers=(N1, N2), outgoing=(N1, N3), learners=(N4,), newcomers=(N5,))
    n1 = elect(with_log(entry_one(1), members_entry(1, changing)))
    acknowledge(n1, N2, N3)
    assert beat(n1) == {N2, N3, N4, N5}


def test_a_server_outside_the_cluster_gets_nothing() -> None:
    """[MEMBERS-6] A connected server receives no entries until it is added to the cluster."""
    n1 = steady(1)
    n1.discovers(*members(4))
    n1.connects(N4)
    assert beat(n1) == {N2, N3}


def test_removed_server_is_replicated_to_until_it_learns_of_its_removal() -> None:
    """[MEMBERS-6] The leader replicates to a removed server until it knows that its removal is committed, so
    that it stops campaigning.
    """
    n1 = without_n3()
    *entries, update = n1.appends(N3)
    assert [(len(each.entries), each.leader_commit) for each in entries] == [(1, 2), (1, 3)]
    assert (update.entries, update.leader_commit) == ((), 4)
    for request in entries:
        n1.receives(N3, yes(request))
    assert [beat(n1) for _ in range(4)] == [{N2, N3}, {N2}, {N2}, {N2}]


def test_removed_server_receives_the_commit_index_for_all_its_entries() -> None:
    """[MEMBERS-6] [MEMBERS-5] A removed server with uncommitted entries would campaign forever, so the leader
    sends it the commit index.
    """
    n1 = without_n3()
    n1.proposes(b"x")
    acknowledge(n1, N3, N3)
    assert N3 in beat(n1)
    acknowledge(n1, N2, N3, N2, N3)
    beat(n1)
    assert beat(n1) == {N2}


def test_removed_server_receives_the_commit_index_for_resent_entries() -> None:
    """[MEMBERS-6] A removed server learns of the commit of entries that were resent or added after a
    reconnect.
    """
    n1 = without_n3()
    removal = n1.appends(N3)
    n1.proposes(b"x")
    for request in removal:
        n1.receives(N3, yes(request))
    n1.jump(HEARTBEAT)
    n1.proposes(b"y")
    x, y = n1.appends(N2)[-2:]
    n1.disconnects(N3)
    n1.connects(N3)
    again = n1.appends(N3)[-1]
    n1.receives(N3, yes(again))
    n1.receives(N2, yes(x))
    before = [beat(n1, N3) for _ in range(3)]
    n1.receives(N2, yes(y))
    assert (len(again.entries), before) == (2, [{N2, N3}] * 3)
    assert [beat(n1) for _ in range(2)] == [{N2, N3}, {N2}]


def test_a_removed_server_gets_the_entry_again_that_it_has_not_acknowledged() -> None:
    """[MEMBERS-6] The leader resends entries that a removed server may have received just before its connection
    was lost.
    """
    n2 = with_log(entry_one(1), members_entry(1, configuration(2)), me=N2)
    n2.discovers(*THREE, formed=[N1, N3])
    n2.connects(N3)
    elect(n2)
    (no_op,) = n2.appends(N3)
    n2.receives(N3, yes(no_op, upto=2))
    acknowledge(n2, N1)
    n2.disconnects(N3)
    n2.connects(N3)
    assert [beat(n2) for _ in range(4)] == [{N1, N3}, {N1, N3}, {N1}, {N1}]


def test_a_removed_server_that_was_down_is_told_when_it_returns() -> None:
    """[MEMBERS-6] A returning server learns of its removal even after later changes and compaction, because it
    announces its cluster id.
    """
    n1 = without_n3()
    n1.disconnects(N3)
    beat(n1)
    n1.changes(learn=[N2], remove=[N2])
    n1.discovers(*THREE, formed=[N3])
    n1.connects(N3, boot=b"boot 2")
    assert N3 in {message.to for message in n1.outbox}


def test_new_leader_informs_a_server_that_its_predecessor_removed() -> None:
    """[MEMBERS-6] Any leader informs a removed server, not only the leader that removed it."""
    n2 = with_log(entry_one(1), members_entry(1, configuration(2)), me=N2)
    n2.discovers(*THREE, formed=[N1, N3])
    n2.connects(N3)
    elect(n2)
    assert {message.to for message in n2.outbox} == {N1, N3}


def test_removed_learner_learns_of_its_removal() -> None:
    """[MEMBERS-6] A removed learner receives the entry that removes it."""
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(learners=(N4,)))))
    for _ in range(3):
        beat(n1)
    n1.changes(remove=[N4])
    acknowledge(n1, N4, N2)  # they are alive
    assert (n1.configuration, len(n1.appends(N4)[-1].entries)) == (configuration(), 1)


@pytest.mark.parametrize("beats", [0, 3], ids=["at once", "later"])
def test_a_removed_server_that_restarts_is_told_again(beats: int) -> None:
    """[MEMBERS-6] A restarted server has forgotten its commit index, and would campaign unless it is told
    again.
    """
    n1 = without_n3()
    beat(n1)
    acknowledge(n1, N3)
    for _ in range(beats):
        beat(n1)
    n1.discovers(*THREE, formed=[N3])
    n1.connects(N3, boot=b"boot 2")
    assert [beat(n1) for _ in range(3)] == [{N2, N3}, {N2}, {N2}]


def test_a_server_that_is_removed_a_second_time_is_told_again() -> None:
    """[MEMBERS-6] A server's acknowledgment of its first removal does not count for its second."""
    n1 = without_n3()
    for _ in range(3):
        beat(n1)
    n1.changes(add=[N3])
    for _ in range(5):
        beat(n1)
    n1.changes(remove=[N3])
    told: list[int] = []
    for _ in range(5):
        acknowledge(n1, N2)
        for request in n1.appends(N3):
            told.append(request.leader_commit)
            n1.receives(N3, yes(request))
        n1.jump(HEARTBEAT)
    assert (n1.results, n1.configuration, told[-1]) == (["done", "done"], configuration(2), n1.commit)


def test_leader_replicates_to_a_members_replacement_disk() -> None:
    """[MEMBERS-6] The leader replicates to a server that has a member's node id but a different storage id."""
    n1 = steady(1)
    n1.connects(N3_NEW_DISK)
    (probe,) = n1.appends(N3_NEW_DISK)
    n1.receives(N3_NEW_DISK, no(probe, hint=(1, None)))
    (request,) = n1.appends(N3_NEW_DISK)
    assert (request.prev_log_index, len(request.entries), request.leader_commit) == (0, 2, 2)


def test_replacement_disk_gets_no_entries_before_entry_1_commits() -> None:
    """[MEMBERS-6] [FORM-13] A member's new disk gets no entries until entry 1 is committed, because the cluster
    may never form.
    """
    n1 = leader(1)
    n1.connects(N3_NEW_DISK)
    before = n1.appends(N3_NEW_DISK)
    acknowledge(n1, N2)
    assert (before, N3_NEW_DISK in beat(n1)) == ([], True)


def test_replication_to_a_replacement_disk_stops_when_the_original_returns() -> None:
    """[MEMBERS-6] [LEADER-7] The leader stops replicating to a node's new disk when the node returns with its
    original one.
    """
    n1 = steady(1)
    n1.connects(N3_NEW_DISK)
    beat(n1)
    n1.connects(N3, boot=b"boot 2")
    assert beat(n1) == {N2, N3}


def test_a_follower_sends_its_log_to_no_server() -> None:
    """[MEMBERS-6] Only a leader replicates its log."""
    n5 = learner()
    n5.connects(N4)
    n5.wait(HEARTBEAT)
    assert (n5.appends(N4), fresh().appends(N2)) == ([], [])


def test_a_removed_server_gets_no_more_entries_once_it_has_the_one_that_removed_it() -> None:
    """[MEMBERS-6] The leader stops sending new entries to a removed server, or under load it would always have
    uncommitted ones.
    """
    n1 = without_n3()
    for request in n1.appends(N3):
        n1.receives(N3, yes(request))
    asked = list[bool]()
    got = 0
    for _ in range(4):
        n1.jump(HEARTBEAT)
        n1.proposes(b"x")
        requests = n1.appends(N3)
        asked = [*asked, bool(requests)]
        got = got + sum(len(each.entries) for each in requests)
        acknowledge(n1, N2)
        for request in requests:
            n1.receives(N3, yes(request))
    assert (asked[-1], got) == (False, 0)


def test_only_voters_get_the_log_before_anything_is_known_to_be_committed() -> None:
    """[FORM-13] [MEMBERS-6] A new server without a log would refuse entries from a leader whose commit index is
    0.
    """
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(learners=(N4,)))))
    before = {message.to for message in n1.outbox}
    acknowledge(n1, N2, N3)
    assert (before, N4 in beat(n1)) == ({N2, N3}, True)
