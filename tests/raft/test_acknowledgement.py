"""How a leader handles answers: valid ones, late ones, and those of other servers."""

import pytest

from casty.raft.events import Role
from casty.raft.types import ServerId
from tests.raft.servers import acknowledge, campaign, leader, sent, steady, win
from tests.raft.shorthand import N2, N3, N4, append, no, noop, server, success, yes


def test_late_acknowledgment_does_not_lower_the_match_index() -> None:
    """[LEADER-6] A follower's match index never decreases, even if acknowledgments arrive out of order."""
    n1 = leader(1, size=5)
    (first,) = n1.appends(N2)
    n1.receives(N2, yes(first))
    n1.proposes(b"x")
    second = n1.appends(N2)[-1]
    n1.receives(N2, yes(second), yes(first))
    n1.proposes(b"y")
    assert sent(n1) == [(3, 1)]


def test_acknowledgment_of_a_shorter_prefix_does_not_lower_the_match_index() -> None:
    """[LEADER-6] [APPEND-8] A follower may acknowledge less than before, for example while it is writing a
    snapshot.
    """
    n1 = steady(1, 1)
    n1.tick()
    (beat,) = n1.appends(N2)
    n1.receives(N2, yes(beat, upto=1))
    n1.disconnects(N2)
    n1.connects(N2)
    assert sent(n1) == [(3, 0)]


def test_rejection_of_acknowledged_entries_is_not_retried_immediately() -> None:
    """[LEADER-6] [LEADER-5] Retrying at once after a rejection of already acknowledged entries would cause a
    busy loop.
    """
    n1 = steady(1)
    n1.proposes(b"x")
    (request,) = n1.appends(N2)
    n1.receives(N2, no(request))
    at_once = sent(n1)
    n1.tick()
    assert (at_once, sent(n1)) == ([], [(3, 0)])


def test_late_rejection_does_not_lower_the_match_index() -> None:
    """[LEADER-6] After a delayed rejection, the leader neither stalls nor resends acknowledged entries."""
    n1 = leader(1, 1, 1)
    (probe,) = n1.appends(N2)
    n1.tick()
    (beat,) = n1.appends(N2)
    n1.receives(N2, yes(probe), no(beat, hint=(1, None)))
    n1.sent_to(N2)
    n1.proposes(b"x")
    assert sent(n1) == [(4, 1)]


def test_an_acknowledgement_of_more_than_was_sent_is_ignored() -> None:
    """[LEADER-6]"""
    n1 = leader(1)
    (request,) = n1.appends(N2)
    n1.receives(N2, yes(request, upto=3), yes(request, upto=99))
    assert n1.commit == 0


def test_an_acknowledgement_counts_only_for_the_request_it_answers() -> None:
    """[TERM-3] [LEADER-6] A response with an unknown sequence number is ignored, and so is a duplicate
    response.
    """
    n1 = leader(1)
    (request,) = n1.appends(N2)
    n1.receives(N2, success(2, 2, seq=request.seq + 1000))
    before = n1.commit
    n1.receives(N2, yes(request), yes(request))
    assert (before, n1.commit) == (0, 2)


def test_acknowledgment_from_an_earlier_term_commits_nothing() -> None:
    """[TERM-3] A response to a request of term 2 that arrives in term 4 may describe a different log."""
    n1 = leader(1)
    (old,) = n1.appends(N2)
    n1.receives(N2, append(3, noop(3), prev=(1, 1)))
    win(n1, campaign(n1, 3), 3)
    n1.receives(N2, yes(old))
    assert (n1.term, n1.role, n1.commit) == (4, Role.LEADER, 0)


def test_acknowledgment_with_matching_sequence_number_but_wrong_term_is_ignored() -> None:
    """[TERM-3]"""
    n1 = leader(1)
    (request,) = n1.appends(N2)
    n1.receives(N2, success(1, 2, seq=request.seq))
    assert n1.commit == 0


@pytest.mark.parametrize("number", [9, 2])
def test_acknowledgment_from_a_non_member_is_ignored(number: int) -> None:
    """[FORM-7] [FORM-1] The leader ignores a response from a server that it sent no request to."""
    n1 = leader(1)
    (request,) = n1.appends(N2)
    n1.receives(server(number, store=9), yes(request))
    assert n1.commit == 0


def test_acknowledgment_from_a_voters_replacement_disk_does_not_count() -> None:
    """[MEMBERS-3] [MEMBERS-6] A node that returns with a new disk receives the log, but is not the voter that
    the configuration lists.
    """
    n1 = steady(1, size=5)
    copy = server(2, store=9)
    n1.connects(copy)
    n1.proposes(b"x")
    acknowledge(n1, copy, N3)
    before = n1.commit
    acknowledge(n1, N4)
    assert (n1.appends(copy)[-1].leader_commit, before, n1.commit) == (3, 2, 3)


def test_higher_term_from_a_non_member_does_not_depose_the_leader() -> None:
    """[FORM-7] The leader ignores a non-member's whole response, which would otherwise trigger batch after
    batch.
    """
    n1 = steady(1)
    copy = server(2, store=9)
    n1.connects(copy)
    n1.receives(copy, no(n1.appends(copy)[0], term=9))
    assert (n1.role, n1.term, sent(n1, copy)) == (Role.LEADER, 2, [])


def test_follower_can_acknowledge_a_request_in_parts() -> None:
    """[APPEND-8] [LEADER-6] A follower can acknowledge the durable part of a request first, and the rest after
    its next sync.
    """
    n1 = leader(1, 1, 1)
    n1.receives(N2, no(n1.appends(N2)[0], hint=(1, None)))
    (request,) = n1.appends(N2)
    n1.receives(N2, yes(request, upto=2))
    before = n1.commit
    n1.receives(N2, yes(request))
    assert (before, n1.commit) == (0, 4)


# ------------------------------------------------------------------------------------------- connections, boots


def test_leader_probes_again_after_a_reconnect() -> None:
    """[LEADER-7] After a reconnect, the leader probes again from the last index that is known to match."""
    n1 = steady(1)
    n1.proposes(b"x", b"y")
    n1.clear_outbox()
    n1.disconnects(N2)
    n1.connects(N2)
    assert sent(n1) == [(2, 2)]


def test_response_to_a_request_from_a_closed_connection_is_ignored() -> None:
    """[LEADER-7] The leader forgets its in-flight requests when a connection closes, and ignores responses to
    them.
    """
    n1 = leader(1)
    (request,) = n1.appends(N2)
    n1.disconnects(N2)
    n1.connects(N2)
    n1.receives(N2, yes(request))
    assert n1.commit == 0


def test_disconnected_follower_receives_missed_entries_on_reconnect() -> None:
    """[LEADER-7] Entries appended while a follower is disconnected are sent as soon as it reconnects."""
    n1 = steady(1)
    n1.disconnects(N2)
    n1.proposes(b"x")
    n1.tick()
    before = sent(n1)
    n1.connects(N2)
    assert (before, sent(n1)) == ([], [(2, 1)])


@pytest.mark.parametrize(("peer", "hint"), [(N2, None), (server(2, store=9), (1, None))], ids=["boot", "disk"])
def test_match_index_resets_for_a_new_boot_or_disk(peer: ServerId, hint: tuple[int, int | None] | None) -> None:
    """[LEADER-7]"""
    n1 = steady(1, size=5)
    n1.connects(peer, boot=b"boot 2")
    (probe,) = n1.appends(peer)
    n1.receives(peer, no(probe, hint=hint))
    while (probe := n1.appends(peer)[0]).prev_log_index and hint is None:
        n1.receives(peer, no(probe))
    assert (probe.prev_log_index, len(probe.entries)) == (0, 2)


def test_closing_an_old_connection_does_not_affect_the_new_one() -> None:
    """[LEADER-7] A node can reconnect with a new disk before its old connection has timed out."""
    n1 = steady(1)
    reborn = server(2, store=9)
    n1.connects(reborn)
    n1.disconnects(N2)
    n1.clear_outbox()
    n1.tick()
    assert len(n1.appends(reborn)) == 1


def test_closing_an_unknown_connection_is_ignored() -> None:
    """[LEADER-7] The leader ignores the disconnection of a server that it does not track, including a
    non-member.
    """
    n1 = steady(1)
    n1.disconnects(server(9))
    n1.connects(server(9))
    n1.disconnects(server(9))
    assert n1.outbox == []
