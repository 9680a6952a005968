"""Followers that lose acknowledged entries, through a stale data directory or a faulty disk."""

import pytest

from casty.raft.events import Connected, LostData
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from casty.raft.types import Index, Term
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, leader, steady
from tests.raft.shorthand import N2, N3, no, server, snapshot, success, yes

SHORT = (1, None)
"""The conflict hint that a follower with an empty log sends."""


def reconnect(n1: Server, boot: bytes = b"boot 2") -> AppendEntriesRequest:
    """Reconnect n2 with a new boot id, and return the first request that the leader sends to it."""
    n1.disconnects(N2)
    n1.sent_to(N2)
    n1.connects(N2, boot=boot)
    (probe,) = n1.appends(N2)
    return probe


def extent(request: AppendEntriesRequest) -> tuple[int, int]:
    """Return the request's `prev_log_index` and its number of entries."""
    return request.prev_log_index, len(request.entries)


@pytest.mark.parametrize("hint", [(1, None), (3, None), (2, 1)], ids=["empty", "shorter", "another entry"])
def test_rejection_of_acknowledged_entries_is_reported_as_data_loss(hint: tuple[int, int | None]) -> None:
    """[LEADER-10] The leader reports data loss once, with the acknowledged index, whatever the follower's log
    now contains.
    """
    n1 = steady(1, 1)
    probe = reconnect(n1)
    n1.receives(N2, no(probe, hint=hint))
    assert n1.lost_data == [LostData(N2, b"boot 2", Index(3), Term(2))]
    n1.receives(N2, no(probe, hint=hint))
    n1.wait(3000)
    assert len(n1.lost_data) == 1
    assert n1.appends(N2) == []


def test_restarted_follower_is_probed_at_its_acknowledged_index() -> None:
    """[LEADER-7] [LEADER-10] The leader probes a restarted follower at its acknowledged index, since
    unacknowledged entries may be lost.
    """
    n1 = steady(1, 1)
    n1.proposes(b"x", b"y")
    assert extent(reconnect(n1)) == (3, 2)


def test_an_early_response_with_an_older_term_is_no_acknowledgment() -> None:
    """[LEADER-10] [APPEND-8] A follower that crashes before it has synced the leader's term may rightly let an
    older leader overwrite its entries.
    """
    n1 = leader(1, 1)
    (request,) = n1.appends(N2)
    n1.receives(N2, success(2, 2, seq=request.seq)._replace(term=Term(1)))
    probe = reconnect(n1)
    n1.receives(N2, no(probe, hint=SHORT))
    assert n1.lost_data == []


def test_acknowledgments_are_remembered_across_several_restarts() -> None:
    """[LEADER-10] The leader remembers an acknowledgment even if the follower restarts again without
    acknowledging anything.
    """
    n1 = steady(1, 1)
    reconnect(n1)
    assert extent(reconnect(n1, b"boot 3")) == (3, 0)


def test_server_that_lost_data_is_excluded_from_quorums() -> None:
    """[LEADER-10] [COMMIT-1] A server that lost data counts neither toward commits nor toward the leader's
    quorum check.
    """
    n1 = steady(1, 1)
    n1.disconnects(N3)
    probe = reconnect(n1)
    n1.receives(N2, no(probe, hint=SHORT))
    before = n1.raft.commit_index
    n1.proposes(b"x")
    n1.receives(N2, yes(probe))
    assert n1.raft.commit_index == before
    n1.wait(3 * n1.options.election_ms)
    assert n1.raft.leader is None


def test_server_that_lost_data_is_excluded_until_it_restarts() -> None:
    """[LEADER-10] A server that lost data counts again once it restarts with the correct data directory."""
    n1 = steady(1, 1)
    probe = reconnect(n1)
    n1.receives(N2, no(probe, hint=SHORT))
    n1.disconnects(N2)
    n1.connects(N2, boot=b"boot 2")
    n1.tick()
    assert n1.appends(N2) == []
    assert extent(reconnect(n1, b"boot 3")) == (3, 0)
    n1.proposes(b"x")
    n1.tick()
    acknowledge(n1, N2)
    acknowledge(n1, N2)
    assert n1.raft.commit_index == 4
    assert len(n1.lost_data) == 1


def test_delayed_rejection_is_not_reported_as_data_loss() -> None:
    """[LEADER-10] [LEADER-6] A rejection that was sent before an acknowledgment, but arrives after it, is not
    evidence of data loss.
    """
    n1 = steady(1)
    n1.proposes(b"x")
    (first,) = n1.appends(N2)
    n1.proposes(b"y")
    (second,) = n1.appends(N2)
    n1.receives(N2, yes(first), no(second, hint=(3, None)))
    assert n1.lost_data == []
    assert n1.raft.commit_index == 3


@pytest.mark.parametrize("hint", [None, (4, None)], ids=["none", "beyond what was asked"])
def test_rejection_without_a_useful_hint_is_not_reported_as_data_loss(
    hint: tuple[int, int | None] | None,
) -> None:
    """[LEADER-10] A rejection can have other causes than data loss, such as a second leader or a conflict with
    a committed entry.
    """
    n1 = steady(1, 1)
    n1.receives(N2, no(reconnect(n1), hint=hint))
    assert n1.lost_data == []


def test_new_disk_is_not_reported_as_data_loss() -> None:
    """[LEADER-10] [FORM-1] A node with a new disk is a new server, which has never acknowledged anything."""
    n1 = steady(1, 1)
    reborn = server(2, store=9)
    n1.connects(reborn)
    (probe,) = n1.appends(reborn)
    n1.receives(reborn, no(probe, hint=SHORT))
    acknowledge(n1, reborn)
    assert n1.lost_data == []


def test_data_loss_is_detected_after_another_disk_connected_in_between() -> None:
    """[LEADER-10] Data loss is detected even if a server with the same node id and another disk connected in
    between.
    """
    n1 = steady(1, 1)
    reborn = server(2, store=9)
    n1.disconnects(N2)
    n1.connects(reborn)
    acknowledge(n1, reborn)
    n1.disconnects(reborn)
    n1.connects(N2, boot=b"boot 3")
    (probe,) = n1.appends(N2)
    n1.receives(N2, no(probe, hint=SHORT))
    assert [lost.boot_id for lost in n1.lost_data] == [b"boot 3"]


def test_loss_of_an_installed_snapshot_is_detected() -> None:
    """[LEADER-10] [SNAP-8] The leader detects data loss when a follower no longer has a snapshot that it
    acknowledged.
    """
    n1 = leader(1, after=snapshot(5, 1))
    (probe,) = n1.appends(N2)
    n1.receives(N2, no(probe, hint=SHORT))
    (chunk,) = (message for message in n1.sent_to(N2) if isinstance(message, InstallSnapshotRequest))
    n1.receives(N2, yes(chunk))
    acknowledge(n1, N2)
    probe = reconnect(n1)
    assert probe.prev_log_index > 5
    n1.receives(N2, no(probe, hint=SHORT))
    assert len(n1.lost_data) == 1


def test_data_loss_is_not_detected_across_terms() -> None:
    """[LEADER-10] A leader can detect only the loss of entries that were acknowledged in its own term."""
    n1 = leader(1, 1)
    n1.step(Connected(N2, b"boot 2"))
    (probe,) = n1.appends(N2)[-1:]
    n1.receives(N2, no(probe, hint=SHORT))
    assert n1.lost_data == []
