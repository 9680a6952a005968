"""Requests, and acknowledgments of durable entries, need not wait for a pending write (APPEND-8)."""

from casty.raft.events import Role
from casty.raft.types import Term
from tests.raft.servers import acknowledge, leader, member, pre_votes
from tests.raft.shorthand import (
    ELECTION,
    HEARTBEAT,
    N1,
    N2,
    N3,
    N4,
    N5,
    append,
    command,
    commands,
    granted,
    install,
    installed,
    noop,
    snapshot,
    success,
    yes,
)


def test_reply_is_sent_immediately_when_no_write_is_pending() -> None:
    """[PERSIST-2] With no pending write, everything that a reply depends on is already durable."""
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, append(1, prev=(2, 1)))
    assert n1.sent_to(N2) == [success(1, 2)]


def test_leader_sends_entries_while_still_writing_them() -> None:
    """[PERSIST-3] The leader may send AppendEntries requests before its own write is durable (Raft thesis
    §10.2.1).
    """
    n1 = leader(1)
    acknowledge(n1, N2, N3)
    n1.clear_outbox()
    n1.slow = True
    n1.proposes(b"x")
    assert [entry.data for request in n1.appends(N2) for entry in request.entries] == [b"x"]
    assert [entry.data for write in n1.writes for entry in write.entries] == [b"x"]


def test_no_request_is_sent_before_its_term_is_durable() -> None:
    """[TERM-4] [PERSIST-3] A candidate that wins the other servers' votes sends no entries until its own term
    is durable.
    """
    n1 = member(1, size=5)
    ask = pre_votes(n1)
    n1.receives(N2, yes(ask))
    n1.slow = True
    n1.receives(N3, yes(ask))
    for peer in (N2, N3, N4):
        n1.receives(peer, granted(2, seq=ask.seq + 1))
    before = (n1.role, n1.sent_to(N5))
    n1.fsync()
    assert (before, {message.term for message in n1.sent_to(N5)}) == ((Role.LEADER, [ask]), {2})


def test_follower_acknowledges_its_durable_prefix_without_waiting_for_a_sync() -> None:
    """[APPEND-8] A follower acknowledges the durable part of its log at once, and the rest when it has been
    synced.
    """
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, append(1, *commands(3, 1, 1), prev=(2, 1), seq=1))
    n1.receives(N2, append(1, prev=(4, 1), seq=2))
    before = n1.sent_to(N2)
    n1.fsync()
    assert before == [success(1, 2, seq=2)]
    assert n1.sent_to(N2) == [success(1, 4, seq=1), success(1, 4, seq=2)]


def test_a_heartbeat_is_answered_at_once_while_a_snapshot_is_written() -> None:
    """[APPEND-8] [SNAP-8] A follower answers heartbeats while it writes a large snapshot, without acknowledging
    any entries.
    """
    n1 = member(1, term=2)
    n1.slow = True
    n1.receives(N2, install(2, snapshot(4, 2), seq=1))
    n1.receives(N2, append(2, seq=2))
    before = n1.sent_to(N2)
    n1.fsync()
    assert before == [success(2, 0, seq=2)]
    assert n1.sent_to(N2) == [installed(2, 4, 5, seq=1), success(2, 0, seq=2)]


def test_a_follower_that_writes_a_snapshot_for_long_keeps_its_leader() -> None:
    """[APPEND-8] [LEADER-4] The leader stays in office when its only remaining follower is slow to write a
    snapshot.
    """
    n1 = leader(after=snapshot(9, 1))
    n1.disconnects(N3)
    n2 = member(1, term=n1.term, me=N2)
    n2.slow = True
    for _ in range(20):
        for message in n1.sent_to(N2):
            n2.receives(N1, message)
        n1.receives(N2, *n2.sent_to(N1))
        n1.tick()
    assert (len(n2.writes), n1.role) == (1, Role.LEADER)


def test_reply_before_a_sync_acknowledges_only_durable_entries() -> None:
    """[APPEND-8] [APPEND-7] After a conflicting suffix is removed, its indexes no longer count as durable."""
    n1 = member(1, 1, 1, 1)
    n1.slow = True
    n1.receives(N2, append(1, *commands(2, 1, 1), prev=(1, 1)))
    n1.receives(N2, append(1, prev=(4, 1)))
    n1.clear_outbox()
    n1.receives(N3, append(2, command(3, 2), prev=(2, 1), seq=1), append(2, prev=(3, 2), seq=2))
    assert n1.sent_to(N3) == [success(2, 2, seq=2)._replace(term=Term(1))]


def test_entries_replaced_before_being_written_are_not_acknowledged() -> None:
    """[APPEND-7] A follower never acknowledges an entry that was replaced before it reached the disk."""
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, append(1, *commands(3, 1, 1), prev=(2, 1), seq=1))
    n1.clear_outbox()
    n1.receives(N3, append(2, command(3, 2), prev=(2, 1), seq=2))
    n1.fsync()
    assert (n1.sent_to(N2), n1.sent_to(N3)) == ([success(1, 2, seq=1)], [success(2, 3, seq=2)])


def test_entries_replaced_by_a_snapshot_are_not_acknowledged() -> None:
    """[APPEND-7] [SNAP-6] A follower does not acknowledge pending entries that a snapshot has discarded."""
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, append(1, *commands(3, 1, 1), prev=(2, 1), commit=2, seq=1))
    n1.receives(N3, install(2, snapshot(4, 2), seq=2))
    n1.fsync()
    assert n1.sent_to(N2) == [success(1, 2, seq=1)]


def test_reply_before_a_sync_carries_the_last_durable_term() -> None:
    """[APPEND-8] [TERM-4] A follower whose disk stalls just after an election still answers, using its last
    durable term.
    """
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, append(2, noop(2), prev=(1, 1), seq=1), append(2, prev=(2, 2), seq=2))
    before = n1.sent_to(N2)
    n1.fsync()
    early = success(2, 1, seq=2)._replace(term=Term(1))
    assert (before, n1.sent_to(N2)) == ([early], [success(2, 2, seq=1), success(2, 2, seq=2)])


def test_reply_with_an_older_term_counts_as_contact_with_the_follower() -> None:
    """[APPEND-8] [LEADER-4] [TERM-3] A response with an older term shows that the follower is alive if it
    answers a request of the current term.
    """
    n1 = leader(1)
    for _ in range(20):
        n1.tick()
        for request in n1.appends(N2):
            n1.receives(N2, success(2, 1, seq=request.seq)._replace(term=Term(1)))
    assert (n1.role, n1.commit) == (Role.LEADER, 0)


def test_a_slow_disk_stops_no_heartbeat() -> None:
    """[PERSIST-3] [APPEND-8] A leader whose disk stalls keeps sending heartbeats for as long as it leads."""
    n1 = leader(1)
    acknowledge(n1, N2, N3)
    n1.slow = True
    n1.proposes(b"x")
    for _ in range(2 * ELECTION // HEARTBEAT):
        n1.tick()
        acknowledge(n1, N2, N3)
    assert n1.role is Role.LEADER
