"""Which server takes precedence when two claim the same node id (spec HELLO-12)."""

from casty.raft.configuration import encode_configuration
from casty.raft.node import Raft
from casty.raft.types import ServerId
from tests.raft.servers import fresh, locked, member
from tests.raft.shorthand import N1, N2, N3, append, configuration, entry_one, server

OLD = N3
NEW = server(3, store=8)
OTHER = server(3, store=9)
CLUSTER = configuration().cluster_id


def is_preferred(raft: Raft, one: ServerId, other: ServerId) -> bool:
    return raft.connection_priority(one, None) > raft.connection_priority(other, None)


def test_voter_is_preferred_among_servers_with_the_same_node_id() -> None:
    """[HELLO-12] Of two servers with one node id, the receiver prefers the one that is a voter in its
    configuration.
    """
    now = configuration()._replace(newcomers=(NEW,))
    entry = entry_one(1)._replace(data=encode_configuration(now))
    n1 = member(1)
    n1.receives(N2, append(1, entry, prev=(1, 1)))
    assert is_preferred(n1.raft, OLD, NEW)
    assert not is_preferred(n1.raft, NEW, OLD)
    assert is_preferred(n1.raft, NEW, OTHER)
    assert not is_preferred(n1.raft, OTHER, server(3, store=7))


def test_during_a_change_neither_voter_displaces_the_other() -> None:
    """[HELLO-12] Two voters with one node id have equal priority, or they would keep displacing each other
    during the change.
    """
    now = configuration(servers=(N1, N2, NEW))._replace(outgoing=(N1, N2, OLD))
    n1 = member(1)
    n1.receives(N2, append(1, entry_one(1)._replace(data=encode_configuration(now)), prev=(1, 1)))
    assert not is_preferred(n1.raft, OLD, NEW)
    assert not is_preferred(n1.raft, NEW, OLD)


def test_locked_member_list_resolves_duplicate_node_ids() -> None:
    """[HELLO-12] A server without a log prefers the duplicate that is on its locked member list."""
    assert is_preferred(locked().raft, OLD, NEW)
    assert not is_preferred(locked().raft, NEW, OLD)
    assert not is_preferred(fresh().raft, OLD, NEW)


def test_cluster_id_breaks_ties_between_duplicate_node_ids() -> None:
    """[HELLO-12] The cluster id breaks ties, so that a server with an old configuration can reach a leader that
    it does not know.
    """
    for raft in (fresh().raft, locked().raft, member(1).raft):
        assert raft.connection_priority(NEW, CLUSTER) > raft.connection_priority(OTHER, None)
    for raft in (locked().raft, member(1).raft):
        assert raft.connection_priority(OLD, None) > raft.connection_priority(NEW, CLUSTER)
