"""Which configuration is in force: after new entries, removed ones, snapshots and restarts."""

import pytest

from casty.raft.configuration import configurations_in
from casty.raft.messages import InstallSnapshotRequest
from casty.raft.options import Options
from casty.raft.types import Entry, EntryKind, Index
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, elect, leader, member, with_log
from tests.raft.shorthand import (
    N2,
    N3,
    N4,
    N5,
    THREE,
    append,
    command,
    configuration,
    entry_one,
    install,
    members_entry,
    no,
    snapshot,
)

FOUR = configuration(4)
JOINT = configuration(4, outgoing=THREE)


def follower() -> Server:
    """Return a follower in a change from three to four voters, with only the joint configuration committed."""
    n1 = member(1)
    n1.receives(N2, append(1, members_entry(1, JOINT), members_entry(1, FOUR), prev=(1, 1), commit=2))
    return n1


def test_configuration_takes_effect_before_it_is_durable() -> None:
    """[MEMBERS-2] A server uses the latest configuration in its in-memory log, even before the entry is durable
    (Raft paper, §6).
    """
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, append(1, members_entry(1, JOINT), prev=(1, 1)))
    assert (n1.configuration, n1.restarted().configuration) == (JOINT, configuration())


@pytest.mark.parametrize(
    "entry", [command(3, 2), members_entry(2, configuration(5))], ids=["command", "members"]
)
def test_previous_configuration_is_restored_if_the_entry_is_removed(entry: Entry) -> None:
    """[MEMBERS-2]"""
    n1 = follower()
    n1.receives(N3, append(2, entry, prev=(2, 1)))
    expected = JOINT if entry.kind is EntryKind.COMMAND else configuration(5)
    assert (n1.terms, n1.configuration, n1.restarted().configuration) == ((1, 1, 2), expected, expected)


def test_truncation_rolls_back_several_uncommitted_configurations() -> None:
    """[MEMBERS-2] Truncating the log rolls back every uncommitted configuration in the removed suffix."""
    n1 = member(1)
    changes = [members_entry(1, configuration(newcomers=(each,))) for each in (N4, N5)]
    n1.receives(N2, append(1, *changes, prev=(1, 1)))
    n1.receives(N3, append(2, command(2, 2), prev=(1, 1)))
    assert n1.configuration == configuration()


def test_duplicate_configuration_entries_change_nothing() -> None:
    """[MEMBERS-2] [APPEND-3] Receiving the same configuration entries twice does not change the
    configuration.
    """
    n1 = follower()
    n1.receives(N2, append(1, members_entry(1, JOINT), prev=(1, 1), commit=2))
    assert n1.configuration == FOUR


def test_a_snapshot_carries_the_configuration_of_its_last_entry() -> None:
    """[MEMBERS-2] A snapshot holds the configuration in force at its last index, not the newest one."""
    n1 = follower()
    at = [n1.raft.configuration_at(Index(index)) for index in (1, 2, 3)]
    assert at == [configuration(), JOINT, FOUR]


def test_the_configuration_of_a_snapshot_stays_known_when_its_entries_are_gone() -> None:
    """[MEMBERS-2] A server can fall back to its snapshot's configuration if a later configuration entry is
    removed.
    """
    n1 = follower()
    n1.compacts(snapshot(2, 1, now=JOINT))
    assert (n1.raft.log.base_index, n1.raft.configuration_at(Index(2))) == (2, JOINT)
    n1.receives(N3, append(2, command(3, 2), prev=(2, 1)))
    assert (n1.configuration, n1.restarted().configuration) == (JOINT, JOINT)


def test_a_snapshot_that_is_installed_brings_its_configuration() -> None:
    """[MEMBERS-2] [SNAP-6] Installing a snapshot replaces the configurations of the discarded log with the
    snapshot's own.
    """
    n1 = follower()
    n1.receives(N2, install(1, snapshot(7, 1, now=configuration(5))))
    assert (n1.configuration, n1.restarted().configuration) == (configuration(5), configuration(5))


def test_retained_entries_do_not_override_the_snapshots_configuration() -> None:
    """[MEMBERS-2] [SNAP-13] After a restart, retained entries that the snapshot covers do not override the
    snapshot's configuration.
    """
    kept = Options(expected_size=3, kept_entries=10)
    n1 = elect(with_log(entry_one(1), members_entry(1, configuration(learners=(N5,))), options=kept))
    acknowledge(n1, N2)
    n1.compacts(snapshot(3, 2, data=bytes(1000), now=configuration(learners=(N5,))))
    again = n1.restarted()
    assert (again.raft.log.base_index, again.configuration) == (0, configuration(learners=(N5,)))
    assert again.raft.configuration_at(Index(3)) == configuration(learners=(N5,))


def test_configuration_is_recovered_from_a_log_that_overlaps_its_snapshot() -> None:
    """[MEMBERS-2] The recovered configuration is correct wherever the snapshot ends within the retained log."""
    changes = [configuration(size) for size in (3, 4, 5)]
    entries = tuple(members_entry(1, each) for each in changes)
    for end in (1, 2, 3):
        found = configurations_in(snapshot(end, 1, now=changes[end - 1]), Index(1), entries)
        assert found is not None
        assert (found.in_force, found.index) == (changes[2], 3)
        found.truncate(Index(end + 1))
        assert (found.in_force, found.index) == (changes[end - 1], end)


def test_founding_member_list_never_changes() -> None:
    """[FORM-6] A cluster's origin is the member list in entry 1, regardless of later membership changes."""
    n1 = follower()
    n1.receives(N2, append(1, prev=(3, 1), commit=3))
    n1.compacts(snapshot(3, 1, now=FOUR))
    assert (n1.raft.origin, n1.restarted().raft.origin, n1.configuration) == (THREE, THREE, FOUR)


def test_a_leader_sends_the_snapshots_own_configuration() -> None:
    """[MEMBERS-2] [FORM-6] An InstallSnapshot request carries the snapshot's configuration, even if the leader
    has a newer one.
    """
    n1 = leader(1)
    (probe,) = n1.appends(N3)
    acknowledge(n1, N2)
    n1.compacts(snapshot(2, 2))
    n1.changes(learn=[N3])
    acknowledge(n1, N2)
    assert n1.configuration == configuration(2, outgoing=THREE, learners=(N3,))
    n1.receives(N3, no(probe, hint=(1, None)))
    (chunk,) = [m for m in n1.sent_to(N3) if isinstance(m, InstallSnapshotRequest)]
    assert (chunk.members, chunk.configuration) == (THREE, configuration())
