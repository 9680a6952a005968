"""Scenarios with several servers whose members change: growth, lost disks, failing leaders, late servers."""

from collections.abc import Callable

import pytest

from casty.raft.events import Role
from casty.raft.types import ServerId
from tests.raft.cluster import Cluster, lists
from tests.raft.servers import fresh, locked, member
from tests.raft.shorthand import ELECTION, N1, N2, N3, N4, N5, members, server
from tests.raft.test_scenarios import formed_cluster, shown, squeezed

N3_NEW_DISK = server(3, store=9)
"""The server id of n3 after it has lost its disk."""


def cluster_with(*new: ServerId, size: int = 3) -> Cluster:
    """Return a cluster led by n1, with the servers in `new` connected but not yet added."""
    cluster = formed_cluster(size)
    for each in new:
        cluster.join(fresh(3, me=each, discovered=False))
    cluster.transcript.clear()
    return cluster


def settled(cluster: Cluster, *who: ServerId) -> str:
    """Assert that these servers have committed their logs and agree on the configuration, and return it as
    text.
    """
    found = {lists(cluster[each].configuration) for each in who}
    assert len(found) == 1, f"they differ: {found}"
    assert all(cluster[each].commit == cluster[each].raft.log.last_index for each in who)
    return found.pop()


def leader_of(cluster: Cluster, *who: ServerId) -> ServerId:
    """Return the leader among these servers, of which there must be exactly one."""
    (leader,) = (each for each in who if cluster[each].role is Role.LEADER)
    return leader


# --------------------------------------------------------------------------------- what the specification shows


def steps(cluster: Cluster) -> list[str]:
    """Return the transcript lines for operator requests, replicated entries, elections and the leader's
    commits.
    """
    shown = ("asked", "[1:", "[2:", "[3:", "[4:", "TIMEOUT_NOW", "VOTE_REQUEST", "leads")
    lines: list[str] = []
    leader = "n1"
    for line in cluster.transcript:
        leader = line.split()[0] if " leads " in line else leader
        if any(word in line for word in shown) or line.startswith(f"{leader} commits"):
            lines.append(line)
    return squeezed(lines)


@pytest.mark.parametrize(
    ("title", "happens"),
    [
        ("add a server", lambda: adds(cluster_with(N4), N4)),
        ("replace a lost disk", lambda: adds(cluster_with(N3_NEW_DISK), N3_NEW_DISK)),
        ("remove the leader", lambda: removes(cluster_with(), N1)),
        ("hand over", lambda: transfers_leadership(cluster_with(), N2)),
    ],
)
def test_membership_changes_match_the_specifications_diagrams(
    title: str, happens: Callable[[], Cluster]
) -> None:
    """[MEMBERS-7] [MEMBERS-8] [MEMBERS-9] [MEMBERS-10] [TRANSFER-1] [TRANSFER-2]"""
    assert steps(happens()) == [line for line in squeezed(shown(title)) if line]


def adds(cluster: Cluster, *who: ServerId) -> Cluster:
    cluster.changes(N1, add=who)
    cluster.heartbeat(N1)
    return cluster


def removes(cluster: Cluster, *who: ServerId) -> Cluster:
    cluster.changes(N1, remove=who)
    return cluster


def transfers_leadership(cluster: Cluster, to: ServerId) -> Cluster:
    cluster.transfers_leadership(N1, to)
    return cluster


# ---------------------------------------------------------------------------------------------- growth and loss


def test_a_cluster_grows_to_five_and_shrinks_to_one() -> None:
    """[MEMBERS-8] No command is lost while servers are added and removed one at a time."""
    cluster = cluster_with(N4, N5)
    for change in ("add", "add", "remove", "remove", "remove", "remove"):
        voters = cluster[N1].configuration.voters
        who = members(5)[len(voters)] if change == "add" else voters[-1]
        cluster.changes(N1, add=(who,) if change == "add" else (), remove=(who,) if change == "remove" else ())
        cluster.wait(ELECTION)
        cluster.proposes(N1, f"{change} {who.node_id}".encode())
    commands = [data for data in cluster[N1].applied_data if data[:3] in (b"add", b"rem")]
    assert (settled(cluster, N1), len(commands), cluster[N1].results) == ("voters={n1}", 6, 6 * ["done"])


def test_replacing_a_lost_disk_restores_fault_tolerance() -> None:
    """[FORM-1] [MEMBERS-8] After a lost disk is replaced, the cluster can tolerate the failure of another
    server again.
    """
    cluster = adds(cluster_with(N3_NEW_DISK), N3_NEW_DISK)
    cluster.cut_off(N2)
    cluster.proposes(N1, b"x")
    assert (settled(cluster, N1, N3_NEW_DISK), cluster[N3_NEW_DISK].applied_data[-1]) == (
        "voters={n1 n2 n3′}",
        b"x",
    )


def test_two_servers_are_replaced_at_once() -> None:
    """[MEMBERS-8] The joint configuration makes the change safe although {n1 n2 n3} and {n1 n4 n5} have
    disjoint majorities.
    """
    cluster = cluster_with(N4, N5)
    cluster.changes(N1, add=(N4, N5), remove=(N2, N3))
    cluster.wait(ELECTION)
    cluster.cut_off(N2, N3)
    cluster.proposes(N1, b"x")
    assert settled(cluster, N1, N4, N5) == "voters={n1 n4 n5}"


def test_removed_servers_stay_quiet() -> None:
    """[MEMBERS-6] [MEMBERS-11] Servers that know they were removed do not campaign."""
    cluster = cluster_with()
    cluster.changes(N1, remove=(N1,))
    cluster.wait(10 * ELECTION)
    cluster.transcript.clear()
    cluster.wait(10 * ELECTION)
    said = [line for line in cluster.transcript if line.startswith("n1 →") or "VOTE" in line]
    assert (said, cluster[N1].role, settled(cluster, *members(3))) == ([], Role.FOLLOWER, "voters={n2 n3}")


def test_a_leader_is_replaced_without_an_election_timeout() -> None:
    """[TRANSFER-1] [TRANSFER-2] A leadership transfer completes without any time passing."""
    cluster = cluster_with()
    before = cluster[N3].now
    cluster.transfers_leadership(N1, N3)
    assert (cluster.leaders, cluster[N3].now, cluster[N1].results) == ([N3], before, ["done"])


# -------------------------------------------------------------------------------------------- servers that fail


@pytest.mark.parametrize(
    ("step", "expected"),
    [("[2:members", {"old"}), ("[3:members", {"old", "new"}), ("[4:members", {"new"})],
    ids=["newcomers", "joint", "final"],
)
@pytest.mark.parametrize("successor", [N2, N4])
def test_new_leader_undoes_or_completes_an_interrupted_membership_change(
    step: str, expected: set[str], successor: ServerId
) -> None:
    """[MEMBERS-8] [MEMBERS-9] A new leader undoes a change that was still catching up, and completes one whose
    joint configuration it has.
    """
    cluster = cluster_with(N4)
    cluster.changes(N1, add=(N4,), until=lambda: any(step in line for line in cluster.transcript))
    cluster.cut_off(N1)
    for who in (successor, N2, N3):
        if not set(cluster.leaders) - {N1}:
            cluster.times_out(who)
    cluster.wait(5 * ELECTION)
    cluster.heal()
    cluster.wait(5 * ELECTION)
    results = {"old": "voters={n1 n2 n3}", "new": "voters={n1 n2 n3 n4}"}
    assert settled(cluster, N1, N2, N3) in {results[each] for each in expected}
    assert (len(cluster.leaders), cluster[N1].results) == (1, ["uncertain"])


def test_a_newcomer_that_disappears_does_not_harm_the_cluster() -> None:
    """[MEMBERS-9] The old voters alone form the quorum until a new server has caught up."""
    cluster = cluster_with(N4)
    cluster.cut_off(N4)
    cluster[N1].connects(N4)  # the leader does not know it yet
    cluster.changes(N1, add=(N4,))
    cluster.cut_off(N3)
    cluster.proposes(N1, b"x")
    during = cluster[N1].commit == cluster[N1].raft.log.last_index
    cluster.wait(12_000)
    assert (during, cluster[N1].results, settled(cluster, N1, N2)) == (True, ["refused"], "voters={n1 n2 n3}")


def test_a_follower_that_was_down_during_two_changes_finds_the_cluster() -> None:
    """[FORM-7] [MEMBERS-4] n3 knows only n1 and n2, which are gone, yet it follows and votes for the new
    members n4 and n5.
    """
    cluster = cluster_with(N4, N5)
    cluster.cut_off(N3)
    cluster.changes(N1, add=(N4, N5))
    cluster.wait(ELECTION)
    cluster.changes(N1, remove=(N1, N2))
    cluster.wait(5 * ELECTION)
    cluster.cut_off(N1, N2)
    cluster.heal(N3)
    cluster.cut_off(leader_of(cluster, N4, N5))
    cluster.wait(10 * ELECTION)
    left = N4 if cluster[N4].role is Role.LEADER else N5
    assert (leader_of(cluster, N3, left), settled(cluster, N3, left)) in [
        (each, "voters={n3 n4 n5}") for each in (N3, left)
    ]


def test_a_server_that_was_removed_while_it_was_down_learns_it() -> None:
    """[MEMBERS-6] [MEMBERS-11] A server learns of its removal even when no remaining log entry shows that it
    was ever a member.
    """
    cluster = cluster_with(N4, size=5)
    cluster.cut_off(N5)
    cluster.changes(N1, remove=(N5,))
    cluster.wait(ELECTION)
    cluster.changes(N1, remove=(N4,))
    cluster.wait(ELECTION)
    cluster[N1].compacts(cluster[N1].snapshot_at(cluster[N1].commit))
    cluster.heal()
    cluster.wait(5 * ELECTION)
    cluster.transcript.clear()
    cluster.wait(5 * ELECTION)
    assert (settled(cluster, N1, N5), [line for line in cluster.transcript if line.startswith("n5")]) == (
        "voters={n1 n2 n3}",
        [],
    )


def test_a_locked_server_joins_a_cluster_whose_members_have_all_changed() -> None:
    """[FORM-7] [FORM-8] A server that has been down since it voted to form the cluster accepts a leader that
    joined later.
    """
    cluster = Cluster(member(1), member(1, me=N2), fresh(3, me=N4, discovered=False))
    cluster.times_out(N1)
    cluster.changes(N1, add=(N4,))
    cluster.wait(ELECTION)
    cluster.transfers_leadership(N1, N4)
    cluster.join(locked(me=N3, voted_for=N1))
    cluster.wait(ELECTION)
    assert (cluster.leaders, settled(cluster, N3, N4)) == ([N4], "voters={n1 n2 n3 n4}")


# ---------------------------------------------------------------------------------------------------- snapshots


def test_joint_configuration_can_be_learned_from_a_snapshot() -> None:
    """[MEMBERS-2] [MEMBERS-8] A server that learns the joint configuration only from a snapshot can complete
    the change.
    """
    cluster = cluster_with(N4)
    cluster.cut_off(N2)
    cluster.changes(N1, add=(N4,), until=lambda: cluster[N1].commit == 3)
    taken = cluster[N1].snapshot_at(3)
    assert lists(taken.configuration) == "voters={n1 n2 n3 n4} outgoing={n1 n2 n3}"
    for who in (N1, N3, N4):
        cluster[who].fsync()
        cluster[who].compacts(taken)
    cluster.heal()
    cluster.wait(ELECTION)
    assert (cluster[N2].kept.snapshot, settled(cluster, *members(4))) == (taken, "voters={n1 n2 n3 n4}")
