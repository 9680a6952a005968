"""The address book of a node: the addresses of other nodes, and when to dial each. Pure.

An address comes from a seed, a peer list or, most reliably, the hello of the node itself (spec PEER-4). The
node dials each other node once for each lane: `actor` for all, `raft` between members. It repeats failed
attempts with growing pauses, and never gives up seeds and members (spec PEER-2).
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from casty.network.address import Address
from casty.raft.types import NodeId, ServerId

if TYPE_CHECKING:
    from random import Random

PEERS_MAX = 1024
"""Limit of remembered nodes (spec limit peers_max)."""

LANES = ("actor", "raft")

BACKOFF_MIN = 0.1
BACKOFF_MAX = 10.0
"""Seconds between attempts: short while a cluster starts, long when a node has been gone for a day."""

STABLE_AFTER = 5.0
"""If a connection lasts so many seconds, the pauses between attempts begin at the minimum again."""

FORGET_SERVER_AFTER = 3.0
"""Seconds for which a server still counts as discovered after its last connection has ended (spec FORM-4)."""

DIALS_MAX = 64
"""Limit of simultaneous attempts, so that many wrong addresses do not use up the file descriptors (spec
PEER-5)."""

FORGET_PEER_AFTER = 600.0
"""Seconds after which an unreachable node is forgotten, unless it is a seed or a member."""

FORGET_CLIENT_AFTER = 30.0
"""The same for a client that was connected. Most have ended; a client that lives dials the members itself."""


class Dial(NamedTuple):
    """An attempt to make: connect to `address` and offer `lane`."""

    address: Address
    lane: str
    via: Address | None = None
    """The IP address to use, if `address` is a name. With None, the first that answers is used."""


@dataclass(slots=True)
class _Attempts:
    """The history of dialing one address for one lane."""

    failures: int = 0
    due: float = 0.0
    in_flight: bool = False
    is_open: bool = False
    opened_at: float = 0.0
    hastened_at: float = -STABLE_AFTER
    backoff_skipped_at: float = -STABLE_AFTER
    meant: tuple[NodeId, ...] = ()
    """The nodes that had this address when the last attempt began."""


@dataclass(slots=True)
class Peer:
    """A known node."""

    node_id: NodeId
    address: Address
    other_address: Address | None = None
    """Where other nodes say that it is, if not at `address`: another process may have its node id."""
    is_confirmed: bool = False
    member: bool = False
    unreachable_since: float | None = None
    """When it was last reachable; None while a connection that this node dialed to it is open."""


class AddressBook:
    """The nodes that this one knows. `member`: whether this node itself takes part in Raft."""

    def __init__(
        self,
        me: NodeId,
        my_address: Address,
        seeds: Iterable[Address],
        *,
        member: bool,
        random: Random,
    ) -> None:
        self.me = me
        self.my_address = my_address
        self._member = member
        self._random = random
        self._seeds: dict[Address, NodeId | None] = {seed: None for seed in seeds if seed != my_address}
        self._alternatives: dict[Address, dict[Dial, NodeId | None]] = {}
        """Further IP addresses of each seed name, with the node that each one led to."""
        self._peers: dict[NodeId, Peer] = {}
        self._keep: frozenset[NodeId] = frozenset()
        self._listed: tuple[ServerId, ...] = ()
        self._last_addresses: dict[ServerId, Address] = {}
        """Where each server was last connected. One that is not listed yet may be later."""
        self._open: dict[tuple[NodeId, str], Dial] = {}
        self._attempts: dict[Dial, _Attempts] = {}
        self._servers: dict[ServerId, float | None] = {}
        self._own: set[Address] = {my_address}

    # ------------------------------------------------------------------------------------------ learning

    def learn(self, node_id: NodeId, address: Address, now: float) -> None:
        """Notes an address from another node's peer list. An address from the node's own hello has priority."""
        if node_id == self.me or address in self._own or address.is_wildcard:
            return
        peer = self._peers.get(node_id)
        if peer is None:
            if len(self._peers) < PEERS_MAX and not self._holds(address):
                self._peers[node_id] = Peer(node_id, address, unreachable_since=now)
        elif not peer.is_confirmed:
            peer.address = address
        elif address != peer.address:
            peer.other_address = address

    def record_hello(self, node_id: NodeId, address: Address, *, member: bool, now: float) -> None:
        """Notes the address from the node's own hello, and whether it takes part in Raft."""
        peer = self._peers.get(node_id)
        if peer is None:
            if not self._evict_if_full():
                return
            peer = self._peers[node_id] = Peer(node_id, address, unreachable_since=now)
        if not address.is_wildcard:
            peer.address = address
        peer.is_confirmed, peer.member = True, member
        self._hasten(peer.address, now)

    def is_up(self, node_id: NodeId, now: float) -> None:
        """Notes that another node is connected with this one."""
        for lane in LANES if node_id in self._peers else ():
            attempts = self._attempts.get(Dial(self._peers[node_id].address, lane))
            if attempts is not None:  # an early attempt is put off: this is said only once
                at = max(now, attempts.hastened_at + STABLE_AFTER)
                if at < attempts.due:
                    attempts.due = attempts.hastened_at = at

    def _hasten(self, address: Address, now: float) -> None:
        """Makes the next attempt due now, because the node there is back.

        Between two such attempts lie STABLE_AFTER seconds. Otherwise two nodes whose connections fail at once
        would dial each other without a pause.
        """
        for lane in LANES:
            attempts = self._attempts.get(Dial(address, lane))
            if attempts is not None and now - attempts.hastened_at >= STABLE_AFTER:
                attempts.due, attempts.hastened_at = min(attempts.due, now), now

    @property
    def seeds(self) -> Collection[Address]:
        """The seeds, without this node's own addresses."""
        return self._seeds.keys()

    def forget_peers(self) -> None:
        """Forgets all nodes but the seeds, because this node follows another cluster."""
        self._peers.clear()

    def found_self(self, address: Address) -> None:
        """Notes that a dialed address is this node's own (spec PEER-3).

        An IP address is not dialed again. A name is, because it may have other addresses, now or later.
        """
        if address.is_name:
            return
        self._own.add(address)
        self._seeds.pop(address, None)

    def reached_names(self) -> list[Address]:
        """The seed names that are not being retried, because they led to a node that is still connected."""
        return [seed for seed, who in self._seeds.items() if seed.is_name and (who, "actor") in self._open]

    def set_alternatives(self, seed: Address, targets: Iterable[Address]) -> None:
        """Dial these IP addresses of a seed name too, instead of those from its previous lookup."""
        before = self._alternatives.get(seed, {})
        # Remembering the connected nodes keeps two addresses of one node from replacing each other for ever.
        dials = {dial: who for dial, who in before.items() if (who, "actor") in self._open}
        for target in targets:
            dials.setdefault(Dial(seed, "actor", target), None)
        self._alternatives[seed] = dials

    def forget_alternatives(self) -> None:
        """Stop dialing the addresses given to `set_alternatives`."""
        self._alternatives.clear()

    def led_to(self, node_id: NodeId, dial: Dial) -> None:
        """Record which node a seed led to. The seed is not retried while that node is connected."""
        if dial.address in self._seeds:
            self._seeds[dial.address] = node_id
        if dial in self._alternatives.get(dial.address, ()):
            self._alternatives[dial.address][dial] = node_id

    def keep(self, servers: Iterable[ServerId]) -> None:
        """Sets the members of the cluster, which are never forgotten."""
        self._listed = tuple(sorted(servers))  # so that a seed has one history
        self._keep = frozenset(server.node_id for server in self._listed)

    def address_of(self, node_id: NodeId) -> Address | None:
        """The address of that node; None if it is not known."""
        peer = self._peers.get(node_id)
        return peer.address if peer is not None else None

    def record_contact(self, node_id: NodeId, now: float) -> None:
        """Notes that the node is connected by a connection that it dialed, so that it is not forgotten."""
        peer = self._peers.get(node_id)
        if peer is not None and peer.unreachable_since is not None:
            peer.unreachable_since = now

    def known(self) -> list[tuple[NodeId, Address]]:
        """All nodes that this one knows, reachable or not."""
        return [(peer.node_id, peer.address) for peer in self._peers.values()]

    def recommended(self, connected: Container[NodeId]) -> list[tuple[NodeId, Address]]:
        """The nodes for a PEER_LIST of this node: those that are connected with it, and members (spec PEER-1).

        If nodes passed on what they only heard, the address of a node that has gone would never die out.
        """
        return [(who, at) for who, at in self.known() if who in connected or who in self._keep]

    # ------------------------------------------------------------------------------------------- dialing

    def opened(self, node_id: NodeId, dial: Dial, now: float) -> None:
        """Notes a successful attempt: a connection that this node dialed is open."""
        older = self._open.get((node_id, dial.lane))
        if older is not None:
            self._attempts_at(older).is_open = False
        attempts = self._attempts_at(dial)
        attempts.in_flight, attempts.is_open, attempts.opened_at = False, True, now
        self._open[node_id, dial.lane] = dial
        self.led_to(node_id, dial)
        if node_id in self._peers:
            self._peers[node_id].unreachable_since = None

    def closed(self, node_id: NodeId, dial: Dial, now: float) -> None:
        """Notes that a connection which this node dialed has ended. If it was short, it counts as a failed
        attempt."""
        self._open.pop((node_id, dial.lane), None)
        peer = self._peers.get(node_id)
        if peer is not None and not any(who == node_id for who, _ in self._open):
            peer.unreachable_since = now
        attempts = self._attempts_at(dial)
        attempts.is_open = False
        if now - attempts.opened_at >= STABLE_AFTER:
            attempts.failures = 0
        self.failed(dial, now)

    def failed(self, dial: Dial, now: float) -> None:
        """Notes a failed attempt. The next pause is twice as long, with jitter so that nodes do not dial at the
        same time."""
        attempts = self._attempts_at(dial)
        delay = min(BACKOFF_MIN * 2**attempts.failures, BACKOFF_MAX)
        attempts.failures = min(attempts.failures + 1, 16)
        attempts.due = now + delay * self._random.uniform(0.5, 1.0)
        attempts.in_flight = False

    def skip_backoff(self, dial: Dial, now: float) -> None:
        """Make an attempt due now, at most once in STABLE_AFTER seconds so that a flapping link backs off."""
        attempts = self._attempts_at(dial)
        if now - attempts.backoff_skipped_at >= STABLE_AFTER:
            attempts.backoff_skipped_at = now
            attempts.due = now

    def has_skipped_backoff(self, dial: Dial) -> bool:
        """Whether `skip_backoff` scheduled the current attempt."""
        attempts = self._attempts_at(dial)
        return attempts.due == attempts.backoff_skipped_at

    def due(self, now: float) -> list[Dial]:
        """The attempts to make now. Each counts as running until `opened` or `failed` is called."""
        self._forget(now)
        dials: list[Dial] = []
        room = DIALS_MAX - self._in_flight()
        for dial in self._wanted():
            attempts = self._attempts_at(dial)
            if not attempts.in_flight and attempts.due <= now and len(dials) < room:
                attempts.in_flight = True
                attempts.meant = self._nodes_at(dial.address)
                dials.append(dial)
        return dials

    def next_due(self) -> float | None:
        """When `due` will return an attempt, if nothing else happens; None if there is none."""
        if self._in_flight() >= DIALS_MAX:
            return None
        waiting = (self._attempts.get(dial, _Attempts()) for dial in self._wanted())
        return min((a.due for a in waiting if not a.in_flight), default=None)

    def is_permanent(self, address: Address) -> bool:
        """Whether this address is never given up, because it is a seed's or a member's."""
        return address in self._seeds or any(
            peer.address == address for peer in self._peers.values() if peer.node_id in self._keep
        )

    def is_untrusted(self, dial: Dial) -> bool:
        """Whether any client may have chosen this address. It can then lead to another node (spec PEER-4)."""
        return dial.lane == "actor" and not self.is_permanent(dial.address)

    def may_answer(self, node_id: NodeId, dial: Dial) -> bool:
        """Whether this attempt may end at that node."""
        is_meant = node_id in self._attempts_at(dial).meant or self.address_of(node_id) == dial.address
        return is_meant or not self.is_untrusted(dial)

    def forget_address(self, address: Address) -> None:
        """Forgets the nodes at a doubtful address, because another node is there."""
        for node_id in self._nodes_at(address):
            del self._peers[node_id]

    def _nodes_at(self, address: Address) -> tuple[NodeId, ...]:
        return tuple(peer.node_id for peer in self._peers.values() if peer.address == address)

    def is_being_reached(self, node_id: NodeId) -> bool:
        """Whether the first attempt to dial that node is running."""
        peer = self._peers.get(node_id)
        attempts = self._attempts.get(Dial(peer.address, "actor")) if peer is not None else None
        return attempts is not None and attempts.in_flight and attempts.failures == 0

    @property
    def is_reaching_seeds(self) -> bool:
        """Whether the first attempt to dial a seed is running."""
        attempts = (self._attempts_at(Dial(address, "actor")) for address in self._seeds)
        return any(each.in_flight and each.failures == 0 for each in attempts)

    def _attempts_at(self, dial: Dial) -> _Attempts:
        return self._attempts.setdefault(dial, _Attempts())

    def _in_flight(self) -> int:
        return sum(attempts.in_flight for attempts in self._attempts.values())

    def _wanted(self) -> list[Dial]:
        """The missing connections in order of priority: seeds, members, nodes that have sent a hello, and last,
        nodes known only from peer lists, because anybody can invent these.

        An address with an open connection is not dialed again, even if a peer list names another node there.
        A member that is away is dialed where it was last, or where a peer list has it, even if another process
        is connected with its node id (spec PEER-18).
        """
        wanted: dict[Dial, None] = {}
        for address, node_id in self._seeds.items():
            if node_id is None or (node_id, "actor") not in self._open:
                wanted[Dial(address, "actor")] = None
        for peer in sorted(self._peers.values(), key=self._rank):
            if (peer.node_id, "actor") not in self._open:
                wanted[Dial(peer.address, "actor")] = None
            if self._member and peer.member and (peer.node_id, "raft") not in self._open:
                wanted[Dial(peer.address, "raft")] = None
        for server in self._listed:
            if server.node_id != self.me and not self._is_connected(server):
                wanted |= {Dial(address, "raft"): None for address in self._addresses_of(server)}
        for dials in self._alternatives.values():
            wanted |= {dial: None for dial, who in dials.items() if (who, "actor") not in self._open}
        leading = set(self._open.values())
        return [dial for dial in wanted if dial not in leading and dial.address not in self._own]

    def _addresses_of(self, server: ServerId) -> list[Address]:
        """Where that server may be, if another process has its node id."""
        peer = self._peers.get(server.node_id)
        targets = self._last_addresses.get(server), peer.other_address if peer is not None else None
        return [address for address in targets if address is not None]

    def _rank(self, peer: Peer) -> tuple[bool, bool]:
        return peer.node_id not in self._keep, not peer.is_confirmed

    def _holds(self, address: Address) -> bool:
        """Whether a connection to that address is open. A peer list that names another node there is then
        outdated."""
        return any(dial.address == address for dial in self._open.values())

    def _evict_if_full(self) -> bool:
        """Whether there is room for one more node. Nodes known only from peer lists are dropped first."""
        if len(self._peers) < PEERS_MAX:
            return True
        hearsay = (peer for peer in self._peers.values() if not peer.is_confirmed)
        least = next((peer for peer in hearsay if peer.node_id not in self._keep), None)
        if least is None:
            return False
        del self._peers[least.node_id]
        return True

    def _forget(self, now: float) -> None:
        for peer in list(self._peers.values()):
            since = peer.unreachable_since
            is_client = peer.is_confirmed and not peer.member
            limit = FORGET_CLIENT_AFTER if is_client else FORGET_PEER_AFTER
            if since is not None and now - since > limit and peer.node_id not in self._keep:
                del self._peers[peer.node_id]
        if len(self._attempts) > 4 * PEERS_MAX:
            wanted = set(self._wanted())
            for dial, attempts in list(self._attempts.items()):
                if dial not in wanted and not attempts.in_flight and not attempts.is_open:
                    del self._attempts[dial]

    # ------------------------------------------------------------------------------------------ discovery

    def arrived(self, server: ServerId) -> None:
        """Notes that a member is connected."""
        self._servers[server] = None
        if server.node_id in self._peers:
            self._last_addresses.pop(server, None)
            self._last_addresses[server] = self._peers[server.node_id].address
            if len(self._last_addresses) > PEERS_MAX:
                del self._last_addresses[
                    next(other for other in self._last_addresses if other not in self._listed)
                ]

    def _is_connected(self, server: ServerId) -> bool:
        return server in self._servers and self._servers[server] is None

    def departed(self, server: ServerId, now: float) -> None:
        """Notes that the last connection with a server has ended."""
        if server in self._servers:
            self._servers[server] = now

    def discovered(self, now: float) -> frozenset[ServerId]:
        """The connected servers for the formation of a cluster, without this one (spec FORM-4)."""
        for server, since in list(self._servers.items()):
            if since is not None and now - since >= FORGET_SERVER_AFTER:
                del self._servers[server]
        return frozenset(self._servers)
