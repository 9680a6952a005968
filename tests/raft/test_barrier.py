"""Barriers wait until a server has every entry committed before the call (paper §8)."""

import pytest

from casty.raft.events import BarrierLifted, BarrierSet, SnapshotTaken
from casty.raft.options import Options
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, campaign, fresh, leader, learner, member, win, with_log
from tests.raft.shorthand import (
    N1,
    N1_NEW_DISK,
    N2,
    N3,
    THREE,
    append,
    commands,
    configuration,
    entry_one,
    install,
    members_entry,
    noop,
    snapshot,
)

OLD = "a connection"
NEW = "the same, after the pong"
OTHER = "another connection"


def asks(n: Server, key: object = "key", via: object = None) -> None:
    n.step(BarrierSet(key, via))


def passed(n: Server) -> list[tuple[object, int]]:
    """Remove and return the barriers that the server has passed, as (key, commit index) pairs."""
    found = [(key, int(index)) for key, index in n.passed]
    n.passed.clear()
    return found


def has_committed_as_leader(n: Server) -> bool:
    """Return whether the server would pass a new barrier immediately."""
    return n.raft.has_committed_as_leader


def test_leader_passes_read_barrier_after_committing_in_its_term() -> None:
    """[COMMIT-1] A new leader does not know which entries are committed until it commits one of its own
    (LEADER-2; §8).
    """
    n1 = leader(1, 1, 2)
    asks(n1, "before")
    assert passed(n1) == []  # it has all committed entries, but not the commit index
    assert not has_committed_as_leader(n1)
    acknowledge(n1, N2)
    acknowledge(n1, N2)
    assert n1.commit == 4
    assert passed(n1) == [("before", 4)]
    assert has_committed_as_leader(n1)
    asks(n1, "after")
    assert passed(n1) == [("after", 4)]


def test_single_server_passes_read_barrier_once_elected() -> None:
    """[COMMIT-1] A single server is its own majority. After a restart, its commit index starts at
    its snapshot.
    """
    n1 = member(2, 2, size=1, after=snapshot(5, 1, size=1))
    asks(n1)
    assert n1.commit == 5
    assert passed(n1) == []
    n1.tick()
    assert passed(n1) == [("key", 8)]


def test_follower_passes_read_barrier_on_reaching_the_leaders_commit_index() -> None:
    """[APPEND-5] A follower waits for the leader's commit index, even if that is beyond the end of
    its own log.
    """
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3), via=NEW)
    asks(n1, via=NEW)
    assert passed(n1) == []  # requests from before the barrier may miss later commits
    n1.receives(N2, append(1, prev=(3, 1), commit=5), via=NEW)
    assert n1.commit == 3
    assert n1.raft.leader_commit == 5
    assert passed(n1) == []
    n1.receives(N2, append(1, *commands(4, 1), prev=(3, 1), commit=9), via=NEW)
    assert passed(n1) == []
    n1.receives(N2, append(1, *commands(5, 1, 1), prev=(4, 1), commit=9), via=NEW)
    assert passed(n1) == [("key", 6)]  # 9 was committed later


def test_append_sent_before_a_read_barrier_does_not_pass_it() -> None:
    """[PEER-6] A request that was already in flight cannot report commits that happened after it was sent."""
    n1 = member(1, 1)
    asks(n1)
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=OLD)
    assert passed(n1) == []
    asks(n1, via=NEW)
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=OTHER)
    n1.receives(N2, append(1, prev=(2, 1), commit=2))
    assert passed(n1) == []
    asks(n1, via=OTHER)
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=OTHER)
    assert passed(n1) == [("key", 2)]


def test_read_barrier_waits_until_the_leader_commits_in_its_term() -> None:
    """[LEADER-2] A new leader's commit index may be lower than that of its predecessor (Raft paper, §8, Figure
    8).
    """
    n1 = member(1, 1, 1)
    asks(n1, via=NEW)
    n1.receives(N2, append(2, noop(2), prev=(3, 1), commit=1), via=NEW)
    n1.receives(N2, append(2, prev=(4, 2), commit=3), via=NEW)
    assert n1.commit == 3  # any leader may have committed 3; later commits are unknown
    assert passed(n1) == []
    n1.receives(N2, append(2, prev=(4, 2), commit=4), via=NEW)
    assert passed(n1) == [("key", 4)]


def test_the_commit_index_of_a_later_leader_also_passes_a_barrier() -> None:
    """[COMMIT-1] Once a later leader commits an entry of its term, its commit index covers all earlier commits
    (Raft paper, §5.4).
    """
    n1 = member(1, 1)
    asks(n1, via=NEW)
    n1.receives(N2, append(1, prev=(2, 1), commit=4), via=NEW)
    n1.receives(N3, append(2, *commands(3, 1, 1), noop(2), prev=(2, 1), commit=3), via=OTHER)
    assert passed(n1) == []
    n1.receives(N3, append(2, prev=(5, 2), commit=5), via=OTHER)
    assert passed(n1) == [("key", 5)]


def test_newly_elected_follower_passes_its_pending_read_barriers() -> None:
    """[LEADER-2] A follower that becomes the leader can pass its pending barriers without hearing from another
    leader.
    """
    n1 = member(1, 1)
    asks(n1)
    win(n1, campaign(n1, 3), 3)
    assert passed(n1) == []
    acknowledge(n1, N2)
    acknowledge(n1, N2)
    assert passed(n1) == [("key", 3)]


def test_deposed_leader_needs_its_successor_to_pass_a_read_barrier() -> None:
    """[TERM-1] A deposed leader must hear from its successor before it passes a barrier, like any other
    follower.
    """
    n1 = leader(1, 1)
    asks(n1)
    n1.receives(N2, append(3, noop(3), prev=(2, 1), commit=2), via=NEW)
    assert passed(n1) == []
    asks(n1, via=NEW)
    n1.receives(N2, append(3, prev=(3, 3), commit=3), via=NEW)
    assert passed(n1) == [("key", 3)]


def test_installed_snapshot_can_pass_a_read_barrier() -> None:
    """[SNAP-5] [SNAP-6] A barrier is passed even if the entry that it waits for arrives inside a snapshot."""
    n1 = member(1)
    asks(n1, via=NEW)
    n1.receives(N2, append(2, commit=7), via=NEW)  # a heartbeat during a snapshot transfer
    n1.receives(N2, install(2, snapshot(6, 2)), via=NEW)
    assert n1.commit == 6
    assert passed(n1) == []
    n1.receives(N2, append(2, *commands(7, 2), prev=(6, 2), commit=7), via=NEW)
    assert passed(n1) == [("key", 7)]


def test_snapshot_from_an_earlier_term_does_not_pass_a_read_barrier() -> None:
    """[LEADER-2] A snapshot that ends in an earlier term does not show that the leader has committed in its own
    term (Raft paper, §8).
    """
    n1 = member(1)
    asks(n1, via=NEW)
    n1.receives(N2, append(2, commit=0), via=NEW)
    n1.receives(N2, install(2, snapshot(6, 1)), via=NEW)
    assert n1.commit == 6
    assert passed(n1) == []


def test_read_barrier_uses_the_snapshot_term_after_compaction() -> None:
    """[SNAP-9] The snapshot's last term stands in for the term of the discarded entry."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    n1.step(SnapshotTaken(snapshot(3, 1)))
    assert n1.raft.log.base_index == 3
    asks(n1, via=NEW)
    n1.receives(N2, append(1, prev=(3, 1), commit=2), via=NEW)
    assert passed(n1) == [("key", 3)]


def test_learner_passes_read_barriers() -> None:
    """[MEMBERS-1] A learner receives the log, so it passes barriers in the same way as a voter."""
    n5 = learner()
    asks(n5, via=NEW)
    n5.receives(N2, append(1, prev=(2, 1), commit=2), via=NEW)
    assert passed(n5) == [("key", 2)]


def test_no_read_barrier_passes_before_the_cluster_forms() -> None:
    """[FORM-6] Nothing is committed until the cluster's first entry is."""
    n1 = fresh()
    asks(n1, via=NEW)
    n1.wait(5000)
    assert passed(n1) == []


@pytest.mark.parametrize("how", ["an outsider", "a lower term", "a second leader", "a broken request"])
def test_only_a_valid_request_of_the_leader_passes_a_barrier(how: str) -> None:
    """[FORM-7] [TERM-2] [APPEND-10] [APPEND-9]"""
    n1 = member(1, 1, term=2)
    n1.receives(N2, append(2, noop(2), prev=(2, 1), commit=3), via=NEW)
    asks(n1, via=NEW)
    match how:
        case "an outsider":
            n1.receives(N1._replace(store_id=N2.store_id), append(2, prev=(3, 2), commit=3), via=NEW)
        case "a lower term":
            n1.receives(N2, append(1, prev=(2, 1), commit=2), via=NEW)
        case "a second leader":
            n1.receives(N3, append(2, prev=(3, 2), commit=3), via=NEW)
        case _:
            n1.receives(N2, append(2, prev=(0, 1), commit=3), via=NEW)
    assert passed(n1) == []


def test_a_cancelled_barrier_is_not_passed() -> None:
    """[APPEND-5] A later barrier waits for its own request from the leader, and each key is passed at most
    once.
    """
    n1 = member(1, 1)
    asks(n1, "gone", via=NEW)
    n1.step(BarrierLifted("gone"))
    n1.step(BarrierLifted("never set"))
    asks(n1, "one", via=NEW)
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=NEW)
    asks(n1, "late", via=NEW)
    assert passed(n1) == [("one", 2)]
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=NEW)
    assert passed(n1) == [("late", 2)]


@pytest.mark.parametrize("replaces", [True, False])
def test_read_barrier_waits_for_automatic_disk_replacement(replaces: bool) -> None:
    """[MEMBERS-12] With `replace_lost_disks`, a server with a new disk passes barriers only once it has
    replaced the old one.

    Without that option it does not wait, because the replacement may never happen.
    """
    options = Options(expected_size=3, replace_lost_disks=replaces)
    n1 = with_log(entry_one(1), noop(1), me=N1_NEW_DISK, options=options)
    asks(n1, via=NEW)
    n1.receives(N2, append(1, prev=(2, 1), commit=2), via=NEW)
    assert passed(n1) == ([] if replaces else [("key", 2)])
    now = configuration(servers=(N1_NEW_DISK, N2, N3))
    n1.receives(N2, append(1, members_entry(1, now._replace(outgoing=THREE)), prev=(2, 1), commit=3), via=NEW)
    n1.receives(N2, append(1, members_entry(1, now), prev=(3, 1), commit=3), via=NEW)
    assert passed(n1) == []
    n1.receives(N2, append(1, prev=(4, 1), commit=4), via=NEW)
    assert passed(n1) == ([("key", 4)] if replaces else [])
