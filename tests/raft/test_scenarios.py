"""Scenarios with several servers: the paper's Figures 7 and 8, formation, partitions, crashes, lost disks."""

from pathlib import Path

import pytest

from casty.raft.events import Restored
from casty.raft.options import Options
from tests.raft.cluster import Cluster
from tests.raft.servers import fresh, locked, member
from tests.raft.shorthand import N1, N2, N3, N4, N5, members

RAFT_PAGE = Path(__file__).parents[2] / "spec" / "raft.md"


def fresh_cluster(size: int = 3) -> Cluster:
    return Cluster(*(fresh(size, me=who) for who in members(size)))


def formed_cluster(size: int = 3) -> Cluster:
    """Return an idle cluster of `size` servers that n1 has formed and leads."""
    cluster = fresh_cluster(size)
    cluster.times_out(N1)
    cluster.heartbeat(N1)
    cluster.transcript.clear()
    return cluster


# --------------------------------------------------------------------------------- what the specification shows


def shown(title: str) -> list[str]:
    """Return the lines of the sequence diagram with this title in the specification, without comments."""
    _, _, rest = RAFT_PAGE.read_text(encoding="utf-8").partition(f"```sequence {title}\n")
    block, fence, _ = rest.partition("```")
    assert fence, f"no sequence {title} in {RAFT_PAGE.name}"
    return [line.partition("#")[0].strip() for line in block.splitlines() if line.strip()]


def squeezed(lines: list[str]) -> list[str]:
    """Return the lines with each run of whitespace collapsed to a single space."""
    return [" ".join(line.split()) for line in lines]


def test_formation_goes_as_the_specification_shows() -> None:
    """[FORM-3] [FORM-5] [FORM-6] [PREVOTE-1] [VOTE-4] Formation consists of a pre-vote round, a vote round, and
    the replication and commit of entry 1.
    """
    cluster = fresh_cluster()
    cluster.times_out(N1)
    expected = squeezed(shown("formation"))
    assert squeezed(cluster.transcript)[: len(expected)] == expected


def test_a_command_goes_as_the_specification_shows() -> None:
    """[PERSIST-2] [PERSIST-3] [APPEND-7] [COMMIT-1] The leader writes a command to its disk and replicates it
    concurrently.
    """
    cluster = formed_cluster()
    cluster.proposes(N1, b"x")
    assert squeezed(cluster.transcript) == squeezed(shown("command"))


# ---------------------------------------------------------------------------------------------------- formation


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_fresh_servers_form_a_cluster(size: int) -> None:
    """[FORM-3] [FORM-6] Fresh servers elect one leader and all commit the same first entry."""
    cluster = formed_cluster(size)
    assert (cluster.leaders, cluster.terms, cluster.commits) == ([N1], {(1,)}, [1] * size)
    assert {n.membership_state for n in cluster.servers.values()} == {"member"}
    assert len({n.raft.configuration for n in cluster.servers.values()}) == 1


def test_no_member_list_is_locked_while_a_server_is_missing() -> None:
    """[FORM-3] Two of three servers do not lock a member list, because a mere majority could form
    two clusters.
    """
    cluster = fresh_cluster()
    cluster.cut_off(N3)
    for who in (N1, N2, N1):
        cluster.times_out(who)
    assert {n.membership_state for n in cluster.servers.values()} == {"fresh"}


def test_formation_completes_after_a_locked_server_restarts() -> None:
    """[FORM-2] [FORM-5] A server keeps its locked member list across a restart, and votes in the repeated
    election.
    """
    cluster = Cluster(locked(me=N1, voted_for=N1), locked(me=N2, voted_for=N1), fresh(3, me=N3))
    cluster.restart(N2)
    cluster.times_out(N1)
    assert (cluster.leaders, cluster.terms) == ([N1], {(2,)})


def test_formation_survives_a_leader_crash_after_partial_replication() -> None:
    """[FORM-3] [FORM-5] [LEADER-5] If only n2 has entry 1 after the first leader crashes, the cluster still
    ends up with that single entry 1.
    """
    cluster = Cluster(locked(me=N1, voted_for=N1), member(1, me=N2), locked(me=N3, voted_for=N1))
    cluster.times_out(N1)
    refused = cluster.leaders
    cluster.times_out(N2)
    assert (refused, cluster.leaders, cluster.terms) == ([], [N2], {(1, 2)})
    assert len({n.raft.configuration for n in cluster.servers.values()}) == 1


def test_a_cluster_whose_servers_all_restart_continues() -> None:
    """[FORM-2] [PERSIST-1] A restarted cluster continues with its log instead of forming again."""
    cluster = formed_cluster()
    before = cluster[N1].raft.configuration
    for who in members(3):
        cluster.restart(who)
    cluster.times_out(N3)
    cluster.heartbeat(N3)
    assert (cluster.leaders, cluster[N3].raft.configuration, cluster.commits) == ([N3], before, [2, 2, 2])


# ----------------------------------------------------------------------------------------------------- Figure 7


LEADER_OF_FIGURE_7 = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
FIGURE_7 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


def test_all_logs_of_figure_7_become_the_leaders() -> None:
    """[LEADER-5] [APPEND-3] The leader of term 8 repairs followers with missing or extra entries. Only a, b, e
    and f may vote for it (Raft paper, §5.3, Figure 7).
    """
    others = [
        member(*terms, size=7, term=7, me=who)
        for who, terms in zip(members(7)[1:], FIGURE_7.values(), strict=True)
    ]
    cluster = Cluster(member(*LEADER_OF_FIGURE_7, size=7, term=7), *others)
    cluster.times_out(N1)
    cluster.heartbeat(N1)
    votes = {who.node_id: cluster[who].kept.hard_state.voted_for for who in members(7)}
    assert [name for name, vote in votes.items() if vote == N1] == ["n1", "n2", "n3", "n6", "n7"]
    assert (cluster.leaders, cluster.terms, cluster.commits) == ([N1], {(*LEADER_OF_FIGURE_7, 8)}, [11] * 7)


@pytest.mark.parametrize("terms", FIGURE_7.values(), ids=FIGURE_7)
def test_each_log_of_figure_7_takes_a_few_requests(terms: tuple[int, ...]) -> None:
    """[LEADER-5] Repairing a log takes one rejection for each conflicting term, not one for each entry (Raft
    paper, §5.3).
    """
    cluster = Cluster(
        member(*LEADER_OF_FIGURE_7, term=7), member(*terms, term=7, me=N2), member(1, 1, 1, term=7, me=N3)
    )
    cluster.times_out(N1)
    refusals = [line for line in cluster.transcript if line.startswith("n2") and "refused" in line]
    assert cluster[N2].terms == (*LEADER_OF_FIGURE_7, 8)
    assert len(refusals) <= 2


# ----------------------------------------------------------------------------------------------------- Figure 8


def figure_8() -> Cluster:
    """Return a cluster in state (c) of the paper's Figure 8.

    S1 leads term 4 and has just replicated entry 2, from term 2, to a majority. S5 is disconnected.
    """
    one_by_one = Options(expected_size=5, batch_bytes_max=1)
    cluster = Cluster(
        member(1, 2, size=5, term=3, options=one_by_one),
        member(1, 2, size=5, term=3, me=N2),
        member(1, size=5, term=3, me=N3),
        member(1, size=5, term=3, me=N4),
        member(1, 3, size=5, term=3, me=N5),
    )
    cluster.cut_off(N5)
    cluster.times_out(N1, until=lambda: "n3 → n1  APPEND_ENTRIES_RES term=4 match=2" in cluster.transcript)
    return cluster


def test_figure_8_an_entry_of_an_earlier_term_on_a_majority_can_still_be_lost() -> None:
    """[COMMIT-1] S5 can still overwrite entry 2 although a majority has it, so the entry must not count as
    committed (Raft paper, §5.4.2, Figure 8 (c), (d)).
    """
    cluster = figure_8()
    assert [cluster[who].terms for who in (N1, N2, N3)] == [(1, 2, 4), (1, 2, 4), (1, 2)]
    assert cluster.commits == [0] * 5
    cluster.cut_off(N1)
    cluster.heal(N5)
    for _ in range(2):  # the first time it only learns the term
        cluster.times_out(N5)
    assert [cluster[who].terms for who in (N2, N3, N4, N5)] == [(1, 3, 5)] * 4


def test_figure_8_entry_is_safe_once_a_current_term_entry_commits() -> None:
    """[COMMIT-1] [LEADER-2] Once an entry of the leader's term is on a majority, S5 cannot win and all earlier
    entries are committed (Raft paper, §5.4.2, Figure 8 (e)).
    """
    cluster = figure_8()
    cluster.settle()
    assert cluster.commits[:4] == [3] * 4
    cluster.cut_off(N1)
    cluster.heal(N5)
    for _ in range(5):
        cluster.times_out(N5)
    refused = cluster.leaders
    cluster.times_out(N3)
    assert (refused, cluster.leaders) == ([N1], [N1, N3])
    assert [cluster[who].terms for who in (N2, N3, N4, N5)] == [(1, 2, 4, 5)] * 4


# --------------------------------------------------------------------------------------- partitions and rejoins


def test_minority_leaders_entries_are_overwritten_after_the_partition_heals() -> None:
    """[COMMIT-1] [COMMIT-4] [APPEND-3] [TERM-2] Entries that a leader accepts while in a minority are never
    reported as committed, and are later overwritten (Raft paper, §5.3).
    """
    cluster = formed_cluster(5)
    cluster.cut_off(N1)
    for data in (b"doomed 1", b"doomed 2"):
        cluster.proposes(N1, data)
    cluster.times_out(N2)
    cluster.proposes(N2, b"kept")
    before = (cluster[N1].commit, cluster[N2].commit)
    cluster.heal()
    cluster.heartbeat(N2)
    assert (before, cluster.leaders, cluster.terms) == ((1, 3), [N2], {(1, 2, 2)})
    assert (cluster[N1].lost, cluster[N1].applied_data[-1]) == ([b"doomed 1", b"doomed 2"], b"kept")


def test_a_returning_follower_does_not_disrupt_the_cluster() -> None:
    """[PREVOTE-1] A returning follower catches up without causing a change of leader or term (Raft thesis
    §9.6).
    """
    cluster = formed_cluster()
    cluster.cut_off(N3)
    for _ in range(20):
        cluster[N3].tick()
        cluster[N3].clear_outbox()
    cluster.proposes(N1, b"x")
    cluster.heal()
    cluster.heartbeat(N1)
    assert (cluster.leaders, cluster[N1].term, cluster.terms, cluster.commits) == ([N1], 1, {(1, 1)}, [2, 2, 2])


def test_cluster_stalls_without_a_majority_and_recovers_without_loss() -> None:
    """[COMMIT-1] [LEADER-4] Two of five servers can neither commit nor elect a leader, but three can."""
    cluster = formed_cluster(5)
    cluster.cut_off(N3, N4, N5)
    cluster.proposes(N1, b"x")
    for _ in range(10):
        cluster.heartbeat(N1) if cluster.leaders else cluster.times_out(N2)
    before = (cluster.leaders, cluster[N1].commit)
    cluster.heal()
    cluster.times_out(N2)
    cluster.heartbeat(N2)
    assert (before, cluster.leaders, cluster.commits) == (([], 1), [N2], [3] * 5)
    assert cluster.terms == {(1, 1, 2)}


def test_a_crashed_leaders_acknowledged_commands_are_in_the_next_leaders_log() -> None:
    """[COMMIT-1] [VOTE-3] A server that lacks committed entries cannot win an election, so every later leader
    has them (Raft paper, Figure 3, Leader Completeness).
    """
    cluster = formed_cluster()
    cluster.cut_off(N3)
    cluster.proposes(N1, b"x")
    cluster.restart(N1)
    cluster.heal(N3)
    for _ in range(3):
        cluster.times_out(N3)
    refused = cluster.leaders
    cluster.times_out(N2)
    assert (refused, cluster.leaders, cluster.terms) == ([], [N2], {(1, 1, 2)})


def test_a_follower_far_behind_is_brought_up_by_a_snapshot() -> None:
    """[SNAP-8] [SNAP-6] A lagging follower receives a snapshot and then the later entries, while the cluster
    keeps committing (Raft paper, §7).
    """
    cluster = formed_cluster()
    cluster.cut_off(N3)
    for number in range(5):
        cluster.proposes(N1, b"%d" % number)
    cluster[N1].compacts(cluster[N1].snapshot_at(5))
    cluster.heal()
    cluster.proposes(N1, b"last")
    assert isinstance(cluster[N3].applied[1], Restored)
    assert (cluster[N3].terms, cluster[N3].applied_data[-2:], cluster.commits) == (
        (1, 1),
        [b"4", b"last"],
        [7] * 3,
    )


def test_all_servers_apply_the_same_commands_in_the_same_order() -> None:
    """[COMMIT-3] All servers apply the same sequence of commands across a crash and a change of leader (Raft
    paper, Figure 3, State Machine Safety).
    """
    cluster = formed_cluster()
    cluster.proposes(N1, b"a")
    cluster.restart(N2)
    cluster.proposes(N1, b"b")
    cluster.times_out(N3)
    cluster.proposes(N3, b"c")
    cluster.heartbeat(N3)
    assert {tuple(n.applied_data[1:]) for n in cluster.servers.values()} == {(b"a", b"b", b"", b"c")}
