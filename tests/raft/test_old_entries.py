"""Evicting log entries from memory, and reading them back for replication and for the application."""

import pytest

from casty.raft.events import Committed, EntriesLoaded, LoadEntries, Stored
from casty.raft.messages import InstallSnapshotRequest
from casty.raft.options import Options
from casty.raft.types import Entry, Index, LogBase, Recovered
from casty.storage.replayed_state import Change, Metadata, ReplayedState
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, sent, steady
from tests.raft.shorthand import HEARTBEAT, N1, N2, N3, append, commands, log, no, snapshot, yes

SMALL = Options(expected_size=3, log_memory_bytes=1)


def far_behind(count: int = 6) -> Server:
    """Return a leader that has evicted its old entries from memory, just after the lagging n2 has reconnected.

    n2 lacks the entries from index 3 on.
    """
    n1 = steady(1, options=SMALL)
    n1.disconnects(N2)
    for number in range(count):
        n1.proposes(b"%d" % number)
        acknowledge(n1, N3)
    n1.clear_outbox()
    n1.connects(N2)
    return n1


def loaded(n: Server, *loads: LoadEntries) -> None:
    """Complete these requests to load entries, using the contents of the server's disk."""
    for first, _ in loads:
        n.step(EntriesLoaded(first, n.kept.entries[first - 1 :]))


def with_evicted_entries(recovered: Recovered, log_bytes_max: int = 1) -> Recovered:
    """Return `recovered` as storage would load it if only `log_bytes_max` bytes of entries may stay
    in memory.
    """
    replayed = ReplayedState(Metadata(last_index=recovered.base.index), log_bytes_max)
    replayed.apply(Change(None, None, Index(recovered.base.index + 1), recovered.entries))
    sums = recovered.snapshot, replayed.log.in_memory, recovered.kept_from
    return Recovered(recovered.store_id, recovered.hard_state, *sums, older=replayed.older)


def test_entries_are_evicted_once_durable_and_applied() -> None:
    """[COMMIT-3] An entry leaves memory only when it is durable and applied, and only if the memory limit
    requires it.
    """
    n1 = steady(1, options=SMALL)
    n1.slow = True
    n1.proposes(b"a", b"b")
    in_memory = [n1.raft.log.memory_base]
    n1.fsync()
    in_memory.append(n1.raft.log.memory_base)
    acknowledge(n1, N3)
    n1.proposes(b"c")
    assert ([*in_memory, n1.raft.log.memory_base], n1.commit) == ([2, 2, 4], 4)


def test_a_follower_that_is_far_behind_gets_entries_from_the_disk() -> None:
    """[LEADER-5] The leader probes with an empty request before it reads from disk, since the follower may need
    other entries.
    """
    n1 = far_behind()
    (probe,) = n1.appends(N2)
    assert (probe.prev_log_index, probe.entries, n1.loads) == (2, (), [])
    n1.receives(N2, yes(probe))
    assert (sent(n1), n1.loads) == ([(2, 0)], [LoadEntries(Index(3), SMALL.batch_bytes_max)])
    loaded(n1, *n1.loads)
    (request,) = n1.appends(N2)
    assert (request.prev_log_index, request.entries) == (2, n1.kept.entries[2:])
    n1.receives(N2, yes(request))
    assert [each.match for each in n1.raft.followers() if each.server == N2] == [8]


def test_a_leader_continues_while_the_disk_reads() -> None:
    """[LEADER-1] The leader keeps sending heartbeats during a disk read, and does not request the same read
    twice.
    """
    n1 = far_behind()
    acknowledge(n1, N2)
    n1.clear_outbox()
    n1.wait(3 * HEARTBEAT)
    n1.proposes(b"new")
    acknowledge(n1, N3)
    assert (len(n1.loads), n1.commit) == (1, 9)
    assert len(sent(n1)) >= 3


def test_entries_read_from_disk_are_sent_in_batches() -> None:
    """[LEADER-8] The leader splits loaded entries into batches, because storage may return more than fits in
    one request.
    """
    n1 = far_behind()
    acknowledge(n1, N2)
    n1.raft._state.options = Options(expected_size=3, log_memory_bytes=1, batch_bytes_max=100)
    n1.clear_outbox()
    loaded(n1, *n1.loads)
    assert (sent(n1), len(n1.loads)) == ([(2, 2), (4, 2), (6, 2)], 1)


def test_entries_read_from_disk_are_sent_first() -> None:
    """[LEADER-5] Loaded entries may overlap those in memory, but no entry is sent twice."""
    n1 = far_behind()
    acknowledge(n1, N2)
    n1.raft._state.options = Options(
        expected_size=3, log_memory_bytes=1, batch_bytes_max=1, inflight_requests_max=7
    )
    n1.clear_outbox()
    loaded(n1, *n1.loads)
    for number in range(5):
        n1.proposes(b"later %d" % number)
        acknowledge(n1, N3)
    got: list[Entry] = []
    while requests := n1.appends(N2):
        for request in requests:
            got += request.entries
            n1.receives(N2, yes(request))
        loads = n1.loads[1:]
        n1.loads = n1.loads[:1]
        loaded(n1, *loads)
    assert got == list(n1.kept.entries[2:])


def test_entries_that_the_log_no_longer_has_are_not_sent() -> None:
    """[LEADER-5] Loaded entries are dropped if another leader replaced them during the read."""
    disk = with_log_of(1, 1, 1, 1, 1)
    n1 = Server(with_evicted_entries(disk), me=N1, options=SMALL)
    n1.connects(N2, N3)
    leads_with_n2_behind(n1)
    assert [load.first for load in n1.loads] == [3]
    n1.receives(N3, append(9, *commands(4, 9, 9), prev=(3, 1), commit=5))
    leads_with_n2_behind(n1)
    n1.step(EntriesLoaded(Index(3), disk.entries[2:]))
    assert [message.entries for message in n1.appends(N2)] == [disk.entries[2:3]]
    assert [load.first for load in n1.loads] == [3, 4]


def leads_with_n2_behind(n: Server) -> None:
    """Elect `n`, and have n2 report that it has only the first two entries."""
    elect(n)
    (request,) = n.appends(N2)
    n.receives(N2, no(request, hint=(3, None)))
    acknowledge(n, N2)
    n.clear_outbox()


def test_a_follower_gets_a_snapshot_if_its_entries_were_discarded_meanwhile() -> None:
    """[SNAP-8] Entries that were compacted during a disk read are neither sent nor requested again."""
    n1 = far_behind()
    acknowledge(n1, N2)
    n1.clear_outbox()
    n1.compacts(snapshot(7, 2))
    n1.step(EntriesLoaded(n1.loads[0].first, n1.kept.entries))
    assert [type(message) for message in n1.sent_to(N2)] == [InstallSnapshotRequest]
    assert len(n1.loads) == 1


def with_log_of(*terms: int) -> Recovered:
    """Return the disk contents of n1 with a log whose entries have these terms."""
    return Recovered(N1.store_id, entries=log(*terms))


@pytest.mark.parametrize("commit", [1, 3, 5, 6])
def test_after_a_restart_the_application_reads_old_entries_from_the_store(commit: int) -> None:
    """[COMMIT-3] Entries are applied in order and exactly once, wherever the in-memory part of the
    log begins.
    """
    disk = with_evicted_entries(with_log_of(1, 1, 1, 1, 1, 1), 120)
    begin = disk.last_index - len(disk.entries)
    n1 = Server(disk, me=N1, options=SMALL)
    n1.receives(N2, append(1, prev=(6, 1), commit=commit))
    given: list[int] = []
    for item in n1.applied:
        match item:
            case Stored(first, last):
                assert last <= begin
                given += range(first, last + 1)
            case Committed(first, entries):
                given += range(first, first + len(entries))
    assert (given, 0 < begin < 6) == (list(range(1, commit + 1)), True)


def test_configuration_is_known_when_entry_1_is_evicted_from_memory() -> None:
    """[MEMBERS-2]"""
    n1 = Server(with_evicted_entries(with_log_of(1, 1, 1)), me=N1, options=SMALL)
    assert n1.configuration == Server(with_log_of(1, 1, 1), me=N1, options=SMALL).configuration


def test_new_leader_commits_entries_that_are_evicted_from_memory() -> None:
    """[COMMIT-2] Committing needs only match indexes and terms, not the entries themselves."""
    n1 = elect(Server(with_evicted_entries(with_log_of(1, 1, 1, 1)), me=N1, options=SMALL))
    n1.connects(N2, N3)
    n1.proposes(b"own")
    for _ in range(3):
        acknowledge(n1, N3)
    assert n1.commit == 6


def test_evicted_entries_may_begin_before_the_snapshot() -> None:
    """[SNAP-13]"""
    base = LogBase(Index(2), 1)
    disk = with_evicted_entries(
        Recovered(N1.store_id, snapshot=snapshot(4, 1), entries=commands(3, 1, 1, 1, 2), kept_from=base)
    )
    n1 = Server(disk, me=N1, options=SMALL)
    assert (n1.raft.log.base_index, n1.terms) == (2, (1, 1, 1, 2))
