"""How the first log entry or a snapshot gives a server its cluster's id and founding members."""

import pytest

from casty.raft.configuration import decode_configuration
from casty.raft.types import ClusterId, Configuration, Entry, EntryKind, Members, Term
from tests.raft.harness import Server
from tests.raft.servers import acknowledge, formed, fresh, locked, member
from tests.raft.shorthand import (
    N1,
    N2,
    N3,
    N4,
    THREE,
    RaftRequest,
    append,
    command,
    configuration,
    entry_one,
    install,
    members,
    members_entry,
    no,
    noop,
    refusal,
    server,
    snapshot,
    success,
    wants,
)


def test_the_first_leader_writes_the_list_and_a_cluster_id_into_the_first_entry() -> None:
    """[FORM-6] [LEADER-2] The first leader appends the member list as entry 1, in place of a no-op."""
    n1 = formed()
    entry = n1.appends(N2)[0].entries[0]
    assert (entry.term, entry.kind) == (1, EntryKind.MEMBERS)
    assert decode_configuration(entry.data) == n1.raft.configuration
    assert n1.configuration == Configuration(n1.configuration.cluster_id, THREE)
    assert len(n1.configuration.cluster_id) == 16


def test_separate_clusters_get_different_ids() -> None:
    """[FORM-6] Cluster ids are random, because the same node ids may form another cluster elsewhere."""
    recovered = fresh(1).kept
    options = fresh(1).options
    ids: set[bytes] = set()
    for seed in range(20):
        n1 = Server(recovered, options=options, seed=seed)
        n1.tick()
        assert n1.raft.configuration is not None
        ids.add(n1.raft.configuration.cluster_id)
    assert len(ids) == 20


def test_the_first_entry_is_committed_by_a_majority() -> None:
    """[FORM-6] [COMMIT-1] The first election needs every server, but the first commit needs only a majority."""
    n1 = formed()
    before = n1.commit
    acknowledge(n1, N2)
    assert (before, n1.commit) == (0, 1)


def test_receiving_entry_1_makes_a_locked_server_a_member() -> None:
    """[FORM-2] [FORM-8] A server that has locked a member list becomes a member when it receives entry 1 with
    that list.
    """
    n1 = locked()
    n1.receives(N2, append(1, entry_one(1)))
    assert (n1.sent_to(N2), n1.membership_state, n1.configuration) == (
        [success(1, 1)],
        "member",
        configuration(),
    )


def test_installing_a_snapshot_makes_a_server_a_member() -> None:
    """[FORM-2] [FORM-6] A snapshot carries the cluster's founding members, so it can take the place
    of entry 1.
    """
    n1 = locked()
    n1.receives(N2, install(1, snapshot(5, 1)))
    assert (n1.membership_state, n1.raft.configuration) == ("member", configuration())


OTHER_LISTS: list[Members] = [members(4), (N1, N2), (N1, N2, server(3, store=9)), (server(1, store=9), N2, N3)]


@pytest.mark.parametrize("servers", OTHER_LISTS, ids=["longer", "shorter", "another n3", "another n1"])
def test_locked_server_rejects_a_log_with_another_member_list(servers: Members) -> None:
    """[FORM-8] A locked server answers an entry 1 or a snapshot for another member list with BAD_FORMATION."""
    n1 = locked()
    n1.receives(N2, append(1, entry_one(1, servers=servers)), install(1, snapshot(5, 1, servers=servers)))
    assert (n1.sent_to(N2), n1.sent_errors()) == (
        [refusal(1), wants(1, 5, 0)],
        2 * [("BAD_FORMATION", "FORM-8")],
    )
    assert (n1.membership_state, n1.raft.log.last_index) == ("locked", 0)


FOREIGN = Configuration(ClusterId(b"d" * 16), THREE)
NOT_ITS_OWN: dict[str, RaftRequest] = {
    "a snapshot with another cluster id": install(1, snapshot(5, 1, now=FOREIGN)),
    "a snapshot with another origin": install(1, snapshot(5, 1, servers=members(4), now=configuration())),
    "another entry 1": append(2, members_entry(2, FOREIGN)),
    "a later entry": append(1, members_entry(1, FOREIGN), prev=(1, 1)),
}


@pytest.mark.parametrize("request_", NOT_ITS_OWN.values(), ids=NOT_ITS_OWN)
def test_member_rejects_data_from_another_cluster(request_: RaftRequest) -> None:
    """[FORM-8] [FORM-7] [MEMBERS-1] A member accepts only its own founding members and cluster id. The same
    names with a new id are refused.
    """
    n1 = member(1)
    n1.receives(N2, request_)
    assert (n1.sent_to(N2), n1.sent_errors()) == ([no(request_)], [("BAD_FORMATION", "FORM-8")])
    assert (n1.terms, n1.raft.log.last_index, n1.configuration) == ((1,), 1, configuration())


def test_a_locked_server_takes_a_snapshot_whose_members_have_changed() -> None:
    """[FORM-8] A locked server compares only a snapshot's founding members with its list, since the membership
    may have changed while it was down.
    """
    n1 = locked()
    now = configuration(servers=(N2, N3, N4))
    n1.discovers(*members(4), formed=[N4])
    n1.receives(N4, install(1, snapshot(5, 1, now=now)))
    assert (n1.membership_state, n1.configuration, n1.raft.origin) == ("member", now, THREE)


NO_ENTRY_ONE = [noop(1), command(1, 1), members_entry(1, configuration(learners=(N4,)))]


@pytest.mark.parametrize("entry", NO_ENTRY_ONE, ids=["no-op", "command", "with learners"])
def test_entry_1_must_list_only_voters(entry: Entry) -> None:
    """[FORM-8] An entry 1 that is not a configuration of voters only is refused with BAD_PAYLOAD."""
    n1 = locked()
    n1.receives(N2, append(1, entry))
    assert (n1.sent_to(N2), n1.sent_errors(), n1.terms) == ([], [("BAD_PAYLOAD", "FORM-8")], ())


def test_entry_1_without_a_configuration_is_refused() -> None:
    """[FORM-8] An entry 1 whose data is not a configuration is refused with BAD_PAYLOAD, and so is a no-op with
    data.
    """
    n1 = locked()
    n1.receives(N2, append(2, Entry(Term(1), EntryKind.MEMBERS, b"\xc1")))
    n1.receives(N2, append(2, entry_one(1), Entry(Term(1), EntryKind.NOOP, b"x")))
    assert (n1.sent_to(N2), n1.sent_errors(), n1.membership_state) == (
        [],
        2 * [("BAD_PAYLOAD", "FORM-8")],
        "locked",
    )
    assert n1.term == 1
