"""Simulated connections: dialing, handshakes, delays, partitions, stalls and resets.

Each end of a connection closes separately, so connections can be half-open. The dialer sends requests, and
replies return on the same connection (PEER-6). A process that cannot dial a peer sends its requests on a
connection that the peer dialed (PEER-13). As in TCP, messages arrive once and in order, unless the plan enables
loss, duplication or reordering.

If the plan limits the bandwidth, entries and snapshot chunks take time to transmit, and later messages on their
connection wait behind them. Each connection then has a companion for out-of-band heartbeats (LEADER-14).
"""

from dataclasses import dataclass, field
from math import ceil
from random import Random
from typing import TYPE_CHECKING

from casty.network.address_book import Dial
from casty.raft.events import Connected, Disconnected, Discovered, LeaderDown, LostData
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest, Message, TimeoutNow
from casty.raft.types import NodeId, ServerId
from tests.simulation.core.contacts import Contacts

if TYPE_CHECKING:
    from tests.simulation.core.contacts import Peer
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World

DISCOVERY_EXPIRY_MS = 3001
"""How long a disconnected server still counts as discovered (FORM-4)."""
CONNECT_MS = 5000
"""How long a connection attempt waits for an unreachable host."""
RETRY_MS = 400
"""How often a waiting connection attempt checks whether the host has become reachable."""
REDIAL_MS = 50
ONE_WAY_MS = 1000
"""How long a process waits for an outbound connection before it uses an inbound one instead (PEER-13)."""
ADVERTISE_MS = 1000
DEAD_MS = (1000, 5000)
"""The range of times after which a silent connection is closed (PEER-9)."""


@dataclass(slots=True, eq=False)
class Connection:
    """A simulated TCP connection between two processes."""

    number: int
    dialler: Process
    acceptor: Process
    dial: Dial
    dialler_open: bool = True
    acceptor_open: bool = True
    last_arrival_at_acceptor: int = 0
    last_arrival_at_dialer: int = 0
    """The arrival time of the latest message to the dialer. Later messages must not overtake it."""
    sent: dict[tuple[bool, int], int] = field(default_factory=dict[tuple[bool, int], int])
    """The send time of each request, keyed by whether it went to the acceptor and by its sequence number."""
    held: list[tuple[bool, Message]] = field(default_factory=list["tuple[bool, Message]"])
    """The messages delayed by a partition, each with whether it goes to the acceptor."""
    unannounced: list[Process] = field(default_factory=list["Process"])
    """The ends whose handshake had no cluster id, and from which no leader request has arrived yet
    (PEER-20).
    """
    busy_until: dict[bool, int] = field(default_factory=dict[bool, int])
    """When all data sent so far will have been transmitted, keyed by whether it goes to the acceptor."""
    companion: Connection | None = None
    """The connection between the same processes that carries out-of-band heartbeats, if the plan needs one."""
    is_out_of_band: bool = False
    """Whether this is a companion. Like a real node's actor connection, it survives the loss of the other."""

    def request_sent_at(self, receiver: Process, seq: int) -> int:
        """Return the time at which request `seq` was sent to `receiver`, or 0 if it is unknown."""
        return self.sent.get((receiver is self.acceptor, seq), 0)

    def is_open_at(self, process: Process) -> bool:
        return self.dialler_open if process is self.dialler else self.acceptor_open

    def other(self, process: Process) -> Process:
        return self.acceptor if process is self.dialler else self.dialler


def _payload_bytes(message: Message) -> int:
    """Return the size of the entries or snapshot data in a message."""
    if isinstance(message, AppendEntriesRequest):
        return sum(map(size_of, message.entries))
    return len(message.data) if isinstance(message, InstallSnapshotRequest) else 0


class Network:
    """The connections between all simulated processes, and the partitions that affect them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.calm = False
        """Whether faults have ended, so that messages are no longer lost, duplicated or reordered."""
        self.slowed_until = 0
        self.loses_next_chunk = False
        """Whether the next snapshot chunk is lost, even if the network is calm."""
        self.open: list[Connection] = []
        self._made = 0
        self._cut: dict[tuple[Host, Host], int] = {}
        self._congested: dict[tuple[Host, Host], None] = {}  # a dict, for deterministic order
        self._blocked: Host | None = None
        self._contacts: dict[Process, Contacts] = {}
        self._after = world.schedule.after

    # ------------------------------------------------------------------------------------- who can reach whom

    def cut(self, source: Host, target: Host) -> None:
        """Block traffic from `source` to `target`. Cuts nest, so each needs its own call to `heal`."""
        self._cut[source, target] = self._cut.get((source, target), 0) + 1
        for connection in self.open:
            if {connection.dialler.host, connection.acceptor.host} == {source, target}:
                for process in (connection.dialler, connection.acceptor):
                    self._after(self._failure_timeout(), self._time_out, connection, process)
        self.world.isolated_leaders.update()

    def heal(self, source: Host, target: Host) -> None:
        left = self._cut.get((source, target), 0) - 1
        if left > 0:
            self._cut[source, target] = left
            return
        self._cut.pop((source, target), None)
        self.world.isolated_leaders.update()
        for connection in self.open:
            self._release(connection)

    def heal_all(self) -> None:
        for source, target in list(self._cut):
            self._cut[source, target] = 1
            self.heal(source, target)
        for source, target in list(self._congested):
            self.relieve(source, target)

    def congest(self, source: Host, target: Host) -> None:
        """Delay messages from `source` to `target` until `relieve` is called, without closing any
        connection.
        """
        self._congested[source, target] = None

    def relieve(self, source: Host, target: Host) -> None:
        """End the congestion from `source` to `target`, and deliver the delayed messages at once."""
        self._congested.pop((source, target), None)
        for connection in self.open:
            self._release(connection)

    def block(self, source: Host) -> None:
        """Delay all messages from `source`, except those out of band, until `unblock` is called."""
        self._blocked = source

    def unblock(self) -> None:
        """Deliver the messages that `block` has delayed."""
        self._blocked = None
        for connection in self.open:
            self._release(connection)

    def reaches(self, source: Host, target: Host) -> bool:
        return (source, target) not in self._cut

    def _both_ways(self, one: Host, other: Host) -> bool:
        return self.reaches(one, other) and self.reaches(other, one)

    # ---------------------------------------------------------------------------------------------- dialing

    def on_process_started(self, process: Process) -> None:
        """Attach a newly started process to the network, and dial its seeds and the members that it knows."""
        seed = process.host.seed
        first = self.world.hosts[: self.world.plan.options.expected_size]
        seeds = first if seed is None else [seed]
        configuration = process.raft.configuration
        members = {server.node_id for server in configuration.servers} if configuration is not None else ()
        seeds += [host for host in self.world.hosts if host.node_id in members]
        self._contacts[process] = Contacts(process, list(dict.fromkeys(seeds)))
        self.discover(process)
        self._advertise_revision(process)
        self._dial_due(process)

    def _dial_due(self, process: Process) -> None:
        """Start the connection attempts that are due, and schedule the next check."""
        book = self._contacts[process].book
        if not process.alive:
            return
        if process.paused:
            self._dial_at(process, self.world.schedule.now + RETRY_MS)
            return
        for dial in book.due(self._seconds()):
            self._after(self._delay(), self._dial, process, dial, self.world.schedule.now)
        due = book.next_due()
        if due is not None:
            self._dial_at(process, max(ceil(1000 * due), self.world.schedule.now + 1))

    def _dial_at(self, process: Process, at: int) -> None:
        contacts = self._contacts[process]
        if contacts.dials_at is None or at < contacts.dials_at:
            contacts.dials_at = at
            self._after(at - self.world.schedule.now, self._dial_timer, process, at)

    def _dial_timer(self, process: Process, at: int) -> None:
        contacts = self._contacts[process]
        if contacts.dials_at == at:
            contacts.dials_at = None
            self._dial_due(process)

    def _dial(self, process: Process, dial: Dial, since: int) -> None:
        """Make one connection attempt, which waits for an unreachable host but fails at once if nothing
        listens.
        """
        if not process.alive:
            return
        host = self.world.host_named(dial.address.host)
        target = host.up
        answers = self._both_ways(process.host, host) and not (target is not None and target.paused)
        if process.paused or (not answers and self.world.schedule.now - since < CONNECT_MS):
            self._after(self._jitter(RETRY_MS), self._dial, process, dial, since)
        elif (
            answers
            and target is not None
            and self.can_dial(process.host, host)
            and self._admits(process, target)
            and self._admits(target, process)
        ):
            self._connect(process, target, dial)
        else:
            self._fail(process, dial)
            if answers:
                self._report_refusal(process, host)

    def _report_refusal(self, process: Process, host: Host) -> None:
        """Tell the core if its leader refused a dial (spec ELECT-1).

        Unlike a real node, this also blames a live leader behind a firewall: a wrong hint must be safe.
        """
        peer = self._contacts[process].peers.get(host.node_id)
        if peer is not None and not peer.connections and peer.process.server == process.raft.leader:
            self.world.counters.add("leaders reported down")
            process.handle(LeaderDown(peer.process.server))

    def can_dial(self, source: Host, target: Host) -> bool:
        """Return whether firewalls let `source` dial `target`. At least one direction is always allowed."""
        plan = self.world.plan
        if not plan.firewalls or {source, target} - set(self.world.hosts[: plan.options.expected_size]):
            return True
        first, second = sorted((source.name, target.name))
        blocked = Random(f"firewall {plan.seed} {first} {second}").choice((None, first, second))
        return blocked != source.name

    def _fail(self, process: Process, dial: Dial) -> None:
        contacts = self._contacts[process]
        contacts.book.failed(dial, self._seconds())
        for node_id in list(contacts.peers):
            if contacts.book.address_of(node_id) == dial.address:
                self._use_inbound(process, node_id)
        self._dial_at(process, self.world.schedule.now + REDIAL_MS)

    def _use_inbound(self, process: Process, node_id: NodeId) -> None:
        """Route requests to a peer over an inbound connection if there is no outbound one (PEER-13)."""
        peer = self._contacts[process].peers.get(node_id)
        if process.alive and peer is not None and peer.best_route() is None:
            peer.reverse = peer.accepted()
            if peer.reverse is not None:
                self.world.counters.add("requests on accepted connections")
                self._update_route(process, peer)

    def _update_route(self, process: Process, peer: Peer) -> None:
        """Notify the Raft core if the connection that carries its requests to `peer` has changed (LEADER-7)."""
        route = peer.best_route()
        if route is peer.route:
            return
        peer.route = route
        other = peer.process
        process.handle(Disconnected(other.server) if route is None else Connected(other.server, other.boot_id))

    def _admits(self, process: Process, newcomer: Process) -> bool:
        """Return whether `process` accepts the handshake of `newcomer` (HELLO-4, HELLO-6, HELLO-7, HELLO-12).

        If the newcomer displaces a process with the same node id, this closes the connections to that process.
        """
        if newcomer.server.node_id == process.server.node_id:
            return False
        mine = process.raft.configuration
        theirs = newcomer.raft.configuration
        if mine is not None and theirs is not None and mine.cluster_id != theirs.cluster_id:
            return False
        peer = self._contacts[process].peers.get(newcomer.server.node_id)
        if peer is None or peer.process is newcomer or not peer.connections:
            return not self._is_stale(process, newcomer)
        earlier = peer.process
        need = process.raft.connection_priority(newcomer.server, newcomer.cluster_id)
        is_other_store = earlier.server != newcomer.server
        is_preferred = is_other_store and need > process.raft.connection_priority(
            earlier.server, peer.cluster_id
        )
        if is_preferred and self._is_stale(process, newcomer):
            return False
        if (
            not is_preferred
            and earlier.alive
            and not earlier.paused
            and self._both_ways(process.host, earlier.host)
        ):
            return False
        for connection in list(peer.connections):
            self._close(connection, process)
        return not self._is_stale(process, newcomer)

    def _is_stale(self, process: Process, newcomer: Process) -> bool:
        """Return whether the storage revisions that `process` has seen show the newcomer's disk is stale
        (HELLO-11).
        """
        said = newcomer.server, newcomer.boot_id, newcomer.revision, newcomer.boots
        if process.revisions.rejection(*said) is None:
            return False
        self.world.stale_disks.on_refused(newcomer)
        return True

    def disconnect_stale(self, process: Process, lost: LostData) -> None:
        """Close the connections to a server that has lost entries that it had acknowledged (LEADER-10)."""
        peer = self._contacts[process].peer_at(lost.server)
        if peer is not None:
            for connection in list(peer.connections):
                self._close(connection, process)

    def _advertise_revision(self, process: Process) -> None:
        """Advertise the process's storage revision to its peers, and repeat every second (PEER-11).

        This also updates the members in its address book, and closes its connections to other clusters.
        """
        revision = process.revision
        configuration = process.raft.configuration
        if not process.alive:
            return
        if configuration is not None:
            self._contacts[process].book.keep(configuration.servers)
        is_silent = process.paused or process.has_disk_error
        if configuration is not None and not is_silent:
            self._close_other_clusters(process)
        if revision is not None and not is_silent and process.revisions.is_new(revision):
            for connection in self.open:
                if process in (connection.dialler, connection.acceptor):
                    self._after(
                        self.world.plan.latency[1], self._receive_revision, connection, process, revision
                    )
        self._after(ADVERTISE_MS, self._advertise_revision, process)

    def _close_other_clusters(self, process: Process) -> None:
        """Close the connections to servers that have joined a different cluster (MEMBERS-15)."""
        for peer in list(self._contacts[process].peers.values()):
            if peer.cluster_id is not None and peer.cluster_id != process.cluster_id:
                for connection in list(peer.connections):
                    self.world.counters.add("connections with other clusters")
                    self._close(connection, process)

    def _receive_revision(self, connection: Connection, source: Process, revision: int) -> None:
        target = connection.other(source)
        if target.alive and connection.is_open_at(target) and self.reaches(source.host, target.host):
            target.revisions.record(source.server, revision, source.boot_id)
            self.world.stale_disks.record_revision(target, source.server, revision)

    def _connect(self, dialler: Process, acceptor: Process, dial: Dial) -> None:
        self._made += 1
        for older in self.open:
            ends = older.dialler, older.acceptor, older.dial.lane
            if ends == (dialler, acceptor, dial.lane) and older.acceptor_open:
                self._close(older, acceptor)
                break
        connection = Connection(self._made, dialler, acceptor, dial)
        if self.world.plan.bandwidth:
            self._made += 1
            connection.companion = Connection(self._made, dialler, acceptor, dial, is_out_of_band=True)
        self.open.append(connection)
        for process in (dialler, acceptor):
            self._say_hello(process, connection)
        self._contacts[dialler].book.opened(acceptor.server.node_id, dial, self._seconds())
        for process in (dialler, acceptor):
            self._gossip(connection.other(process), process)
            self.discover(process)
            self._update_route(process, self._contacts[process].peers[connection.other(process).server.node_id])
            self._dial_at(process, self.world.schedule.now)
        self._after(ONE_WAY_MS, self._use_inbound, acceptor, dialler.server.node_id)

    def _say_hello(self, process: Process, connection: Connection) -> None:
        other = connection.other(process)
        self._contacts[process].greet(other, connection, self._seconds())
        if other.cluster_id is None:
            connection.unannounced.append(other)
        self.world.stale_disks.on_admitted(process, other)
        if other.revision is not None:
            process.revisions.record(other.server, other.revision, other.boot_id)
            self.world.stale_disks.record_revision(process, other.server, other.revision)

    def _gossip(self, source: Process, process: Process) -> None:
        """Give `process` the peer addresses that `source` sends at the start of a connection (PEER-1)."""
        ends = [(each.dialler, each.acceptor) for each in self.open]
        connected = {end.server.node_id for pair in ends if source in pair for end in pair}
        for node_id, address in self._contacts[source].book.recommended(connected):
            self._contacts[process].book.learn(node_id, address, self._seconds())

    def discover(self, process: Process) -> None:
        """Report the discovered servers and their announced cluster ids to the Raft core (FORM-4)."""
        if process.alive:
            others = self._contacts[process].book.discovered(self._seconds())
            process.handle(Discovered(others | {process.server}, self._contacts[process].clusters()))

    def learned_cluster(self, process: Process) -> None:
        """Announce the cluster id of a process that has just received its first entries or snapshot
        (FORM-7).
        """
        for connection in self.open:
            if process in (connection.dialler, connection.acceptor):
                self._after(self._delay(), self._announced, connection, process)

    def _announced(self, connection: Connection, source: Process) -> None:
        target = connection.other(source)
        if not target.alive or not connection.is_open_at(target):
            return
        if not self.reaches(source.host, target.host):
            self._after(ADVERTISE_MS, self._announced, connection, source)
            return
        self._receive_cluster_id(target, source)

    def _receive_cluster_id(self, target: Process, source: Process) -> None:
        peer = self._contacts[target].peer_at(source.server)
        if peer is not None and peer.process is source:
            peer.cluster_id = source.cluster_id
            self.discover(target)

    # ---------------------------------------------------------------------------------------------- closing

    def reset(self, connection: Connection) -> None:
        self.world.counters.add("resets")
        for process in (connection.dialler, connection.acceptor):
            self._after(self._delay(), self._close_if_open, connection, process)

    def drop(self, one: Process, other: Process) -> None:
        """Close all connections between two processes immediately, discarding the messages in flight."""
        for connection in [c for c in self.open if {c.dialler, c.acceptor} == {one, other}]:
            for process in (one, other):
                self._close_if_open(connection, process)

    def on_process_died(self, process: Process, *, silently: bool) -> None:
        """Close the connections of a process that has died. With `silently`, peers notice only by
        timing out.
        """
        for connection in [c for c in self.open if process in (c.dialler, c.acceptor)]:
            other = connection.other(process)
            self._close(connection, process)
            reachable = self._both_ways(process.host, other.host)
            timeout = self._failure_timeout() if silently or not reachable else self._delay()
            self._after(timeout, self._close_if_open, connection, other)

    def _time_out(self, connection: Connection, process: Process) -> None:
        if not self._both_ways(connection.dialler.host, connection.acceptor.host):
            self._close_if_open(connection, process)

    def _close_if_open(self, connection: Connection, process: Process) -> None:
        if connection.is_open_at(process):
            self._close(connection, process)

    def _close(self, connection: Connection, process: Process) -> None:
        """Close one end of a connection. The other end closes after a network delay, or a timeout if
        unreachable.
        """
        if not connection.is_open_at(process):
            return
        other = connection.other(process)
        if process is connection.dialler:
            connection.dialler_open = False
        else:
            connection.acceptor_open = False
        if not (connection.dialler_open or connection.acceptor_open):
            self.open.remove(connection)
        elif self.reaches(process.host, other.host):
            self._after(self._delay(), self._close_if_open, connection, other)
        else:
            self._after(self._failure_timeout(), self._close_if_open, connection, other)
        if process.alive:
            self._forget(process, connection)

    def _forget(self, process: Process, connection: Connection) -> None:
        """Remove a closed connection from a running process's routes, and redial if it was outbound."""
        contacts = self._contacts[process]
        other = connection.other(process)
        node_id = other.server.node_id
        now = self._seconds()
        if process is connection.dialler:
            contacts.book.closed(node_id, connection.dial, now)
            self._dial_at(process, self.world.schedule.now + REDIAL_MS)
        peer = contacts.peers.get(node_id)
        if peer is None or connection not in peer.connections:
            return
        peer.connections.remove(connection)
        if not peer.connections:
            contacts.book.departed(other.server, now)
            self._after(DISCOVERY_EXPIRY_MS, self.discover, process)
        if peer.reverse is connection:
            peer.reverse = None
            self._use_inbound(process, node_id)
        elif peer.connections:
            self._after(ONE_WAY_MS, self._use_inbound, process, node_id)
        self._update_route(process, peer)

    # --------------------------------------------------------------------------------------------- delivery

    def route(self, process: Process, to: ServerId) -> Connection | None:
        """Return the connection that carries the requests of `process` to server `to`, if there is one."""
        peer = self._contacts[process].peer_at(to)
        return peer.route if peer is not None else None

    def request(self, process: Process, to: ServerId, message: Message, *, is_out_of_band: bool) -> None:
        """Send a request on the current route to server `to` or on its companion. Drop it if there is none."""
        connection = self.route(process, to)
        if connection is not None and is_out_of_band:
            self.world.counters.add("out-of-band heartbeats")
            connection = connection.companion
        if self.loses_next_chunk and isinstance(message, InstallSnapshotRequest) and message.data:
            self.loses_next_chunk = False
            return
        if connection is not None:
            to_acceptor = process is connection.dialler
            if not isinstance(message, TimeoutNow):
                connection.sent.setdefault((to_acceptor, message.seq), self.world.schedule.now)
            self._send(connection, to_acceptor, message)

    def reply(self, connection: Connection, process: Process, message: Message) -> None:
        if connection.is_open_at(process):
            self._send(connection, process is connection.dialler, message)

    def _send(self, connection: Connection, to_acceptor: bool, message: Message) -> None:
        self.world.counters.add("messages")
        plan = self.world.plan
        rng = self.world.rng
        wait = self._transmit(connection, to_acceptor, message) if plan.bandwidth else 0
        if not self.calm:
            if plan.loss and rng.random() < plan.loss:
                return
            if plan.duplication and rng.random() < plan.duplication:
                self._after(wait + self._delay(), self._arrive, connection, to_acceptor, message)
        now = self.world.schedule.now
        at = now + wait + self._delay()
        if self.calm or not plan.reordering or rng.random() >= plan.reordering:
            at = max(
                at, connection.last_arrival_at_acceptor if to_acceptor else connection.last_arrival_at_dialer
            )
            if to_acceptor:
                connection.last_arrival_at_acceptor = at
            else:
                connection.last_arrival_at_dialer = at
        self._after(at - now, self._arrive, connection, to_acceptor, message)

    def _transmit(self, connection: Connection, to_acceptor: bool, message: Message) -> int:
        """Queue a message on a slow link, and return the milliseconds until its last byte has left."""
        plan = self.world.plan
        now = self.world.schedule.now
        start = max(now, connection.busy_until.get(to_acceptor, 0))
        end = start + _payload_bytes(message) * plan.options.election_ms // plan.bandwidth
        connection.busy_until[to_acceptor] = end
        return end - now

    def _is_connected(self, process: Process, other: Process) -> bool:
        """Return whether `process` still has a connection to `other`, not counting companions."""
        peer = self._contacts[process].peer_at(other.server)
        return peer is not None and peer.process is other and bool(peer.connections)

    def _arrive(self, connection: Connection, to_acceptor: bool, message: Message) -> None:
        source = connection.dialler
        target = connection.acceptor
        if not to_acceptor:
            source, target = target, source
        if not connection.is_open_at(target) or not target.alive:
            return
        if connection.is_out_of_band and not self._is_connected(target, source):
            return
        way = source.host, target.host
        is_blocked = source.host is self._blocked and not connection.is_out_of_band
        is_congested = is_blocked or way in self._congested
        waits = connection.held and any(direction is to_acceptor for direction, _ in connection.held)
        if waits or is_congested or way in self._cut:
            if self.world.plan.holds or is_congested:
                connection.held.append((to_acceptor, message))
            return
        if source in connection.unannounced and isinstance(
            message, (AppendEntriesRequest, InstallSnapshotRequest)
        ):
            connection.unannounced.remove(source)
            self._receive_cluster_id(target, source)
        target.receive(source.server, message, connection)

    def _release(self, connection: Connection) -> None:
        """Retry the delivery of a connection's delayed messages, in their original order."""
        held = connection.held
        connection.held = []
        for to_acceptor, message in held:
            self._arrive(connection, to_acceptor, message)
        if connection.companion is not None:
            self._release(connection.companion)

    # ------------------------------------------------------------------------------------------------- times

    def _seconds(self) -> float:
        return self.world.schedule.now / 1000

    def _delay(self) -> int:
        low, high = self.world.plan.latency
        if self.calm:
            return low
        if self.world.schedule.now < self.slowed_until:
            high *= 12
        return self.world.rng.randint(low, high)

    def _jitter(self, wait: int) -> int:
        return self.world.rng.randint(wait // 2, wait)

    def _failure_timeout(self) -> int:
        return self.world.rng.randint(*DEAD_MS)
