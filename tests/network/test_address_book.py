"""`AddressBook`: which nodes it remembers, and when it dials them."""

from random import Random

import pytest

from casty.network.address_book import (
    DIALS_MAX,
    FORGET_CLIENT_AFTER,
    FORGET_PEER_AFTER,
    PEERS_MAX,
    AddressBook,
    Dial,
)
from casty.node.address import Address
from casty.raft.types import NodeId, ServerId, StoreId

A = NodeId("a")
B = NodeId("b")
C = NodeId("c")
ME, ONE, TWO, THREE = (Address("host", port) for port in (1, 11, 22, 33))


def server(node_id: NodeId, store: int = 1) -> ServerId:
    return ServerId(node_id, StoreId(bytes([store]) * 16))


def book(*seeds: Address, member: bool = False) -> AddressBook:
    return AddressBook(NodeId("me"), ME, seeds, member=member, random=Random(1))


@pytest.mark.parametrize(("is_seed", "longest"), [(True, 1.0), (False, 10.0)])
def test_seeds_and_members_are_redialed_forever_with_backoff(is_seed: bool, longest: float) -> None:
    """PEER-2, PEER-23: The backoff starts at 0.1 s and doubles up to 10 s, or 1 s for a seed, with jitter."""
    if is_seed:
        known = book(ONE, ME)
    else:
        known = book()
        known.learn(A, ONE, 0.0)
        known.keep([server(A)])
    dial = Dial(ONE, "actor")
    assert known.due(0.0) == [dial]
    assert known.due(0.0) == []  # the dial is in flight
    now = 0.0
    waits = []
    for _ in range(12):
        known.failed(dial, now)
        due = known.next_due()
        assert due is not None
        assert known.due(due - 0.001) == []
        assert known.due(due) == [dial]
        waits.append(due - now)
        now = due
    for attempt, wait in enumerate(waits):
        full = min(0.1 * 2**attempt, longest)
        assert full / 2 <= wait <= full
    assert len({wait / min(0.1 * 2**n, longest) for n, wait in enumerate(waits)}) > 6  # jitter
    now += 100 * FORGET_PEER_AFTER
    known.failed(dial, now)
    assert known.due(now + 10) == [dial]


def test_a_node_that_says_hello_is_dialed_at_once() -> None:
    """PEER-2: A hello shows that the node is back, so the next dial skips the backoff."""
    known = book(member=True)
    known.learn(A, ONE, 0.0)
    now = 0.0
    for _ in range(12):
        for dial in known.due(now):
            known.failed(dial, now)
        now = known.next_due() or 0.0
    known.due(now)
    known.failed(Dial(ONE, "actor"), now)
    known.record_hello(A, ONE, member=True, now=now + 1)
    assert Dial(ONE, "actor") in known.due(now + 1)
    known.failed(Dial(ONE, "actor"), now + 1)
    known.record_hello(A, ONE, member=True, now=now + 2)
    assert Dial(ONE, "actor") not in known.due(now + 2)  # the backoff is not skipped twice in a row
    assert Dial(ONE, "actor") in known.due(now + 7)


def test_node_reported_to_be_up_is_dialed_without_backoff() -> None:
    """PEER-2, PEER-15: When an unreachable node is reported to be up, the next dial skips the backoff, so
    that a client finds a new leader quickly.
    """
    known = book()
    known.record_hello(A, ONE, member=True, now=0.0)
    now = 0.0
    for _ in range(12):
        for dial in known.due(now):
            known.failed(dial, now)
        now = known.next_due() or 0.0
    [dial] = known.due(now)
    known.failed(dial, now)
    known.is_up(B, now)  # an unknown node
    assert known.due(now + 1) == []
    known.is_up(A, now + 1)
    assert known.due(now + 1) == [dial]


def test_only_a_long_lived_connection_resets_the_dial_backoff() -> None:
    """PEER-2: A connection that closes quickly counts as a failed dial, so the backoff keeps growing."""
    known = book(ONE)
    dial = known.due(0.0)[0]
    for _ in range(5):
        known.opened(A, dial, 10.0)
        assert known.due(10.0) == []
        assert known.next_due() is None
        known.closed(A, dial, 11.0)
    assert (known.next_due() or 0) > 11.5
    known.opened(A, dial, 20.0)
    known.closed(A, dial, 30.0)
    assert (known.next_due() or 99) <= 30.1


def test_members_dial_members_on_both_lanes_and_others_on_one() -> None:
    """PEER-6: Only connections between two members have a Raft lane."""
    known = book(member=True)
    known.record_hello(A, ONE, member=True, now=0.0)
    known.record_hello(B, TWO, member=False, now=0.0)
    assert known.due(0.0) == [Dial(ONE, "actor"), Dial(ONE, "raft"), Dial(TWO, "actor")]
    outside = book()
    outside.record_hello(A, ONE, member=True, now=0.0)
    assert outside.due(0.0) == [Dial(ONE, "actor")]


def test_the_address_in_a_nodes_own_hello_has_priority() -> None:
    """PEER-4."""
    known = book()
    known.learn(A, ONE, 0.0)
    known.learn(A, TWO, 0.0)
    assert known.known() == [(A, TWO)]
    known.record_hello(A, THREE, member=False, now=0.0)
    known.learn(A, ONE, 0.0)
    assert known.known() == [(A, THREE)]
    known.record_hello(A, Address("0.0.0.0", 5), member=False, now=0.0)
    assert known.known() == [(A, THREE)]


def test_a_connected_node_that_cannot_be_dialed_is_remembered() -> None:
    """PEER-13."""
    known = book()
    known.record_hello(A, ONE, member=False, now=0.0)
    for now in range(0, 2 * int(FORGET_PEER_AFTER), 100):
        known.record_contact(A, now)
        known.due(now)
        known.failed(Dial(ONE, "actor"), now)
        assert known.address_of(A) == ONE
    known.due(now + FORGET_PEER_AFTER + 1)
    assert known.address_of(A) is None


def test_a_member_is_dialed_while_another_process_has_its_node_id() -> None:
    """PEER-18: The Raft lane is dialed at the member's last known address until it reconnects."""
    known = book(member=True)
    member = server(A)
    other = server(A, store=2)
    known.record_hello(A, ONE, member=True, now=0.0)
    known.arrived(member)
    known.keep([member])
    known.departed(member, 1.0)
    known.record_hello(A, TWO, member=True, now=1.0)
    known.arrived(other)
    for lane in ("actor", "raft"):
        known.opened(A, Dial(TWO, lane), 1.0)
    known.keep([member])
    dials = known.due(2.0)
    known.failed(dials[0], 2.0)
    known.arrived(member)
    assert (dials, known.due(100.0)) == ([Dial(ONE, "raft")], [])


def test_briefly_connected_member_is_redialed_at_its_last_address() -> None:
    """PEER-18: When another process takes a member's node id, the member is dialed at its last address,
    even if it was connected only briefly and before it became a member.
    """
    known = book(member=True)
    member = server(A)
    other = server(A, store=2)
    for process, address in ((member, ONE), (other, TWO)):
        known.record_hello(A, address, member=True, now=0.0)
        known.arrived(process)
        known.departed(member, 0.1)
    for lane in ("actor", "raft"):
        known.opened(A, Dial(TWO, lane), 0.1)
    known.keep([member])
    assert known.due(1.0) == [Dial(ONE, "raft")]


def test_a_member_is_dialed_where_a_peer_list_has_it_while_another_process_has_its_node_id() -> None:
    """PEER-18: If this node has never been connected to the member, it uses the address from a peer list."""
    known = book(member=True)
    known.record_hello(A, TWO, member=True, now=0.0)
    known.arrived(server(A, store=2))
    for lane in ("actor", "raft"):
        known.opened(A, Dial(TWO, lane), 0.0)
    known.learn(A, ONE, 1.0)
    before = known.due(1.0)
    known.keep([server(A)])
    known.learn(A, TWO, 2.0)
    assert (before, known.due(2.0)) == ([], [Dial(ONE, "raft")])


def test_addresses_of_many_servers_do_not_evict_those_of_members() -> None:
    """PEER-18, PEER-5: A peer that sends hellos with ever new storage ids cannot evict a member's last
    address.
    """
    known = book(member=True)
    known.keep([server(A)])
    for number in range(PEERS_MAX + 10):
        known.record_hello(A, ONE if number == 0 else TWO, member=True, now=0.0)
        one = ServerId(A, StoreId(number.to_bytes(16)))
        known.arrived(one if number else server(A))
        known.departed(one if number else server(A), 0.0)
    assert Dial(ONE, "raft") in known.due(10.0)
    assert len(known._last_addresses) == PEERS_MAX


def test_nodes_that_said_hello_are_dialed_before_those_from_peer_lists() -> None:
    """PEER-5: A long list of invented addresses does not delay real nodes."""
    known = book(ONE)
    for number in range(100):
        known.learn(NodeId(f"invented-{number}"), Address("nowhere", number + 1), 0.0)
    known.record_hello(B, TWO, member=False, now=0.0)
    known.learn(C, THREE, 0.0)
    known.keep([server(C)])
    first = known.due(0.0)
    assert first[:3] == [Dial(ONE, "actor"), Dial(THREE, "actor"), Dial(TWO, "actor")]
    assert len(first) == DIALS_MAX


def test_a_node_does_not_dial_itself() -> None:
    """PEER-3: A node ignores its own id, its own address, and any address that turns out to lead to itself."""
    own = Address("10.0.0.1", 1)
    known = book(ONE, own)
    known.learn(NodeId("me"), THREE, 0.0)
    known.learn(A, ME, 0.0)
    known.learn(A, Address("0.0.0.0", 1), 0.0)
    assert known.known() == []
    known.learn(A, own, 0.0)
    known.found_self(own)
    known.found_self(ONE)  # a host name may resolve differently later
    assert known.due(0.0) == [Dial(ONE, "actor")]
    known.learn(B, own, 0.0)
    assert known.known() == [(A, own)]


def test_an_address_with_an_open_connection_is_not_dialed_again() -> None:
    """PEER-2, PEER-4: An address with an open connection is not dialed for a second node id, because the
    two connections would keep replacing each other.
    """
    known = book(ONE)
    dial = known.due(0.0)[0]
    known.learn(B, ONE, 0.0)
    known.opened(A, dial, 0.0)
    known.record_hello(A, ONE, member=False, now=0.0)
    assert known.due(1.0) == []
    assert known.next_due() is None
    known.learn(C, ONE, 1.0)
    assert {who for who, _ in known.known()} == {A, B}
    known.closed(A, dial, 2.0)
    assert known.due(9.0) == [dial]


def test_a_second_connection_to_a_node_replaces_the_first() -> None:
    """PEER-7: Two seeds that lead to the same node share one connection."""
    known = book(ONE, TWO)
    first, second = known.due(0.0)
    known.opened(A, first, 0.0)
    known.opened(A, second, 0.0)
    assert known.due(1.0) == []
    known.closed(A, second, 10.0)
    assert known.due(11.0) == [first, second]


def test_peers_and_attempts_are_bounded() -> None:
    """PEER-5: At `PEERS_MAX`, nodes known only from peer lists are evicted first, and members never are."""
    known = book()
    known.learn(A, ONE, 0.0)
    known.keep([server(A)])
    for number in range(2 * PEERS_MAX):
        known.learn(NodeId(f"n{number}"), Address("other", number + 1), 0.0)
    assert len(known.known()) == PEERS_MAX
    assert len(known.due(0.0)) == DIALS_MAX
    assert known.due(0.0) == []
    assert known.next_due() is None
    for number in range(2 * PEERS_MAX):
        known.record_hello(NodeId(f"g{number}"), Address("third", number + 1), member=False, now=0.0)
    assert len(known.known()) == PEERS_MAX
    assert A in dict(known.known())
    for number in range(6 * PEERS_MAX):
        dial = Dial(Address("fourth", number + 1), "actor")
        known.failed(dial, 0.0)
    known.due(1000.0)
    assert len(known._attempts) <= 2 * PEERS_MAX


def test_an_unreachable_node_is_forgotten_unless_it_is_a_seed_or_member() -> None:
    """PEER-2: A node is forgotten after ten minutes without a connection."""
    known = book(ONE, member=True)
    known.record_hello(A, TWO, member=True, now=0.0)
    known.record_hello(B, THREE, member=True, now=0.0)
    known.keep([server(A)])
    dial = Dial(THREE, "actor")
    known.opened(B, dial, 5.0)
    known.due(5.0 + 2 * FORGET_PEER_AFTER)
    assert dict(known.known()) == {A: TWO, B: THREE}
    known.closed(B, dial, 2000.0)
    known.due(2000.0 + FORGET_PEER_AFTER)
    assert B in dict(known.known())
    known.due(2001.0 + FORGET_PEER_AFTER)
    assert dict(known.known()) == {A: TWO}


def test_a_non_member_forgets_no_member_until_it_has_found_one_again() -> None:
    """[ACTOR-137], PEER-2: A non-member node that can reach no member keeps every member's address.

    Its seeds may no longer exist, so these addresses can be its only way back into the cluster.
    """
    known = book(ONE)
    known.record_hello(A, TWO, member=True, now=0.0)
    later = 2 * FORGET_PEER_AFTER
    assert Dial(TWO, "actor") in known.due(later)
    known.record_hello(B, THREE, member=True, now=later)
    known.arrived(server(B))
    known.due(later)
    assert dict(known.known()) == {B: THREE}


def test_a_node_is_being_reached_while_its_first_dial_waits_behind_others() -> None:
    """[ACTOR-136] A new node of a large cluster cannot dial all its peers at once."""
    known = book()
    names = [NodeId(f"n{number}") for number in range(DIALS_MAX + 1)]
    for port, name in enumerate(names, start=100):
        known.learn(name, Address("host", port), 0.0)
    first, *others = known.due(0.0)
    assert len(others) == DIALS_MAX - 1
    known.failed(first, 0.0)
    assert [name for name in names if not known.is_being_reached(name)] == names[:1]


def test_disconnected_client_is_forgotten_sooner_than_other_nodes() -> None:
    """PEER-2: The address book drops a disconnected client after `FORGET_CLIENT_AFTER` seconds, so that
    nodes do not keep dialing finished CLI commands.
    """
    known = book()
    known.record_hello(A, ONE, member=False, now=0.0)
    known.learn(B, TWO, 0.0)
    known.due(FORGET_CLIENT_AFTER)
    assert set(dict(known.known())) == {A, B}
    known.due(FORGET_CLIENT_AFTER + 1)
    assert set(dict(known.known())) == {B}


def test_only_the_closed_one_of_two_connections_to_a_member_is_redialed() -> None:
    """PEER-2: If the Raft connection to a member closes while the actor connection stays open, the member
    is remembered and the Raft connection is dialed again.
    """
    known = book(member=True)
    known.record_hello(A, ONE, member=True, now=0.0)
    actor, raft = known.due(0.0)
    known.opened(A, actor, 0.0)
    known.opened(A, raft, 0.0)
    known.closed(A, raft, 10.0)
    assert known.due(11.0) == [raft]
    assert A in dict(known.known())


def test_a_server_counts_as_discovered_for_a_moment_after_its_connection() -> None:
    """FORM-4: A server stops counting as discovered three seconds after it disconnects."""
    known = book(member=True)
    one = ServerId(A, StoreId(bytes(16)))
    two = ServerId(B, StoreId(bytes(16)))
    known.departed(one, 0.0)
    assert known.discovered(0.0) == frozenset()
    known.arrived(one)
    known.arrived(two)
    known.departed(two, 10.0)
    assert known.discovered(12.9) == {one, two}
    assert known.discovered(13.0) == {one}
    known.arrived(two)
    assert known.discovered(99.0) == {one, two}


def test_backoff_is_skipped_at_most_once_in_five_seconds() -> None:
    """PEER-2: A leader whose connections keep closing is not redialled in a tight loop."""
    known = book(ONE)
    dial = known.due(0.0)[0]
    for now, expected in ((1.0, [dial]), (2.0, []), (6.0, [dial])):
        known.opened(A, dial, now)
        known.closed(A, dial, now)
        known.skip_backoff(dial, now)
        assert known.due(now) == expected
