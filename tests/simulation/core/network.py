"""Simulated connections: dialing, handshakes, delays, partitions, stalls and resets.

A connection has two ends, and each may think it open when the other knows better. Requests travel from the
dialer, replies on the same connection back (spec PEER-6). A process that cannot dial another one sends its
requests on a connection that the other has dialed (spec PEER-13). Within a connection frames keep their order
and none is lost, unless the plan goes beyond TCP.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import ceil
from random import Random
from typing import TYPE_CHECKING

from casty.network.address_book import Dial
from casty.raft.events import Connected, Disconnected, Discovered, LeaderDown, LostData
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest, Message, TimeoutNow
from casty.raft.types import NodeId, ServerId
from tests.simulation.core.contacts import Contacts

if TYPE_CHECKING:
    from tests.simulation.core.contacts import Peer
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World

REMEMBERED_MS = 3001
"""After this a server without a connection no longer counts as discovered (spec FORM-4)."""
CONNECT_MS, RETRY_MS = 5000, 400
"""How long an attempt to connect lasts, and how often it finds out whether the other side answers now."""
REDIAL_MS = 50
ONE_WAY_MS = 1000
"""After this a process that was not reached is one that cannot be dialled (spec PEER-13)."""
SAY_MS = 1000
DEAD_MS = (1000, 5000)
"""When a silent connection is given up (spec PEER-9)."""


@dataclass(slots=True, eq=False)
class Connection:
    number: int
    dialler: Process
    acceptor: Process
    dial: Dial
    dialler_open: bool = True
    acceptor_open: bool = True
    there_by: int = 0
    back_by: int = 0
    """When the last frame in that direction arrives: the next cannot be there earlier."""
    sent: dict[tuple[bool, int], int] = field(default_factory=dict[tuple[bool, int], int])
    """When each request left: True for those to the acceptor, and the seq."""
    held: list[tuple[bool, Message]] = field(default_factory=list["tuple[bool, Message]"])
    """Frames that wait for a partition to heal; True for those to the acceptor."""
    unannounced: list[Process] = field(default_factory=list["Process"])
    """The ends whose hello had no cluster id, until a request of theirs as leader has arrived (PEER-20)."""

    def request_left(self, receiver: Process, seq: int) -> int:
        """When the request with that seq left for the receiver; 0 if it is not known."""
        return self.sent.get((receiver is self.acceptor, seq), 0)

    def is_open_at(self, process: Process) -> bool:
        return self.dialler_open if process is self.dialler else self.acceptor_open

    def other(self, process: Process) -> Process:
        return self.acceptor if process is self.dialler else self.dialler


class Network:
    def __init__(self, world: World) -> None:
        self.world = world
        self.calm = False
        """Nothing is lost, doubled or reordered any more."""
        self.slowed_until = 0
        self.open: list[Connection] = []
        self._made = 0
        self._cut: dict[tuple[Host, Host], int] = {}
        self._congested: dict[tuple[Host, Host], None] = {}  # ordered, as a set is not
        self._contacts: dict[Process, Contacts] = {}
        self._after = world.schedule.after

    # ------------------------------------------------------------------------------------- who can reach whom

    def cut(self, source: Host, target: Host) -> None:
        """Nothing from `source` reaches `target`, until `heal` has been called as often."""
        self._cut[source, target] = self._cut.get((source, target), 0) + 1
        for connection in self.open:
            if {connection.dialler.host, connection.acceptor.host} == {source, target}:
                for process in (connection.dialler, connection.acceptor):
                    self._after(self._failure_timeout(), self._give_up, connection, process)
        self.world.cut_off.look()

    def heal(self, source: Host, target: Host) -> None:
        left = self._cut.get((source, target), 0) - 1
        if left > 0:
            self._cut[source, target] = left
            return
        self._cut.pop((source, target), None)
        self.world.cut_off.look()
        for connection in self.open:
            self._release(connection)

    def heal_all(self) -> None:
        for source, target in list(self._cut):
            self._cut[source, target] = 1
            self.heal(source, target)
        for source, target in list(self._congested):
            self.relieve(source, target)

    def congest(self, source: Host, target: Host) -> None:
        """Frames from `source` to `target` wait until `relieve` is called, and no connection ends for it."""
        self._congested[source, target] = None

    def relieve(self, source: Host, target: Host) -> None:
        """All that waited arrives at once."""
        self._congested.pop((source, target), None)
        for connection in self.open:
            self._release(connection)

    def reaches(self, source: Host, target: Host) -> bool:
        return (source, target) not in self._cut

    def _both_ways(self, one: Host, other: Host) -> bool:
        return self.reaches(one, other) and self.reaches(other, one)

    # --------------------------------------------------------------------------------------------- dialling

    def joined(self, process: Process) -> None:
        """A process starts. It knows its seeds and the members; of others it hears from these."""
        seed, first = process.host.seed, self.world.hosts[: self.world.plan.options.expected_size]
        seeds = first if seed is None else [seed]
        configuration = process.raft.configuration
        members = {server.node_id for server in configuration.servers} if configuration is not None else ()
        seeds += [host for host in self.world.hosts if host.node_id in members]
        self._contacts[process] = Contacts(process, list(dict.fromkeys(seeds)))
        self.discover(process)
        self._say(process)
        self._dial_due(process)

    def _dial_due(self, process: Process) -> None:
        """Makes the attempts that are due, and sets the time for the next."""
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
        """One attempt: it waits for a host that does not answer, and fails at once where no process listens."""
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
            self.world.tally.add("leaders reported down")
            process.happen(LeaderDown(peer.process.server))

    def can_dial(self, source: Host, target: Host) -> bool:
        """Whether a connection can be made in that direction. At least one of two hosts can dial the other."""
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
                self._go_reverse(process, node_id)
        self._dial_at(process, self.world.schedule.now + REDIAL_MS)

    def _go_reverse(self, process: Process, node_id: NodeId) -> None:
        """If there is no connection that this process dialled, it uses one that it accepted (spec PEER-13)."""
        peer = self._contacts[process].peers.get(node_id)
        if process.alive and peer is not None and peer.best_route() is None:
            peer.reverse = peer.accepted()
            if peer.reverse is not None:
                self.world.tally.add("requests on accepted connections")
                self._update_route(process, peer)

    def _update_route(self, process: Process, peer: Peer) -> None:
        """Tells the core where its requests to that node go now, if that has changed (spec LEADER-7)."""
        route = peer.best_route()
        if route is peer.route:
            return
        peer.route = route
        other = peer.process
        process.happen(Disconnected(other.server) if route is None else Connected(other.server, other.boot_id))

    def _admits(self, process: Process, newcomer: Process) -> bool:
        """Whether the hello is accepted (spec HELLO-4, HELLO-6, HELLO-7, HELLO-12)."""
        if newcomer.server.node_id == process.server.node_id:
            return False
        mine, theirs = process.raft.configuration, newcomer.raft.configuration
        if mine is not None and theirs is not None and mine.cluster_id != theirs.cluster_id:
            return False
        peer = self._contacts[process].peers.get(newcomer.server.node_id)
        if peer is None or peer.process is newcomer or not peer.connections:
            return not self._is_stale(process, newcomer)
        earlier, need = peer.process, process.raft.connection_priority(newcomer.server, newcomer.cluster_id)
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
        """Whether the newcomer's disk is a stale copy, for all that this process was told (spec HELLO-11)."""
        said = newcomer.server, newcomer.boot_id, newcomer.revision, newcomer.boots
        if process.revisions.rejection(*said) is None:
            return False
        self.world.copies.refused(newcomer)
        return True

    def keep_out(self, process: Process, lost: LostData) -> None:
        """It was found without what it had acknowledged (spec LEADER-10)."""
        peer = self._contacts[process].peer_at(lost.server)
        if peer is not None:
            for connection in list(peer.connections):
                self._close(connection, process)

    def _say(self, process: Process) -> None:
        """Once a second: how far its disk has come (spec PEER-11). It also notes where the members are."""
        revision, configuration = process.revision, process.raft.configuration
        if not process.alive:
            return
        if configuration is not None:
            self._contacts[process].book.keep(configuration.servers)
        is_silent = process.paused or process.mute
        if configuration is not None and not is_silent:
            self._close_other_clusters(process)
        if revision is not None and not is_silent and process.revisions.is_new(revision):
            for connection in self.open:
                if process in (connection.dialler, connection.acceptor):
                    self._after(self.world.plan.latency[1], self._heard, connection, process, revision)
        self._after(SAY_MS, self._say, process)

    def _close_other_clusters(self, process: Process) -> None:
        """Ends the connections with servers that have joined another cluster (spec MEMBERS-15)."""
        for peer in list(self._contacts[process].peers.values()):
            if peer.cluster_id is not None and peer.cluster_id != process.cluster_id:
                for connection in list(peer.connections):
                    self.world.tally.add("connections with other clusters")
                    self._close(connection, process)

    def _heard(self, connection: Connection, source: Process, revision: int) -> None:
        target = connection.other(source)
        if target.alive and connection.is_open_at(target) and self.reaches(source.host, target.host):
            target.revisions.record(source.server, revision, source.boot_id)
            self.world.copies.told(target, source.server, revision)

    def _connect(self, dialler: Process, acceptor: Process, dial: Dial) -> None:
        self._made += 1
        for older in self.open:
            ends = older.dialler, older.acceptor, older.dial.lane
            if ends == (dialler, acceptor, dial.lane) and older.acceptor_open:
                self._close(older, acceptor)
                break
        connection = Connection(self._made, dialler, acceptor, dial)
        self.open.append(connection)
        for process in (dialler, acceptor):
            self._say_hello(process, connection)
        self._contacts[dialler].book.opened(acceptor.server.node_id, dial, self._seconds())
        for process in (dialler, acceptor):
            self._gossip(connection.other(process), process)
            self.discover(process)
            self._update_route(process, self._contacts[process].peers[connection.other(process).server.node_id])
            self._dial_at(process, self.world.schedule.now)
        self._after(ONE_WAY_MS, self._go_reverse, acceptor, dialler.server.node_id)

    def _say_hello(self, process: Process, connection: Connection) -> None:
        other = connection.other(process)
        self._contacts[process].greet(other, connection, self._seconds())
        if other.cluster_id is None:
            connection.unannounced.append(other)
        self.world.copies.came_in(process, other)
        if other.revision is not None:
            process.revisions.record(other.server, other.revision, other.boot_id)
            self.world.copies.told(process, other.server, other.revision)

    def _gossip(self, source: Process, process: Process) -> None:
        """A new connection begins with a list of peers (spec PEER-1)."""
        ends = [(each.dialler, each.acceptor) for each in self.open]
        connected = {end.server.node_id for pair in ends if source in pair for end in pair}
        for node_id, address in self._contacts[source].book.recommended(connected):
            self._contacts[process].book.learn(node_id, address, self._seconds())

    def discover(self, process: Process) -> None:
        """Tells the core whom the hellos announced (spec FORM-4)."""
        if process.alive:
            others = self._contacts[process].book.discovered(self._seconds())
            process.happen(Discovered(others | {process.server}, self._contacts[process].clusters()))

    def learned_cluster(self, process: Process) -> None:
        """A process has entries or a snapshot of a cluster since now. It announces the cluster id (FORM-7)."""
        for connection in self.open:
            if process in (connection.dialler, connection.acceptor):
                self._after(self._delay(), self._announced, connection, process)

    def _announced(self, connection: Connection, source: Process) -> None:
        target = connection.other(source)
        if not target.alive or not connection.is_open_at(target):
            return
        if not self.reaches(source.host, target.host):
            self._after(SAY_MS, self._announced, connection, source)
            return
        self._hear_cluster(target, source)

    def _hear_cluster(self, target: Process, source: Process) -> None:
        peer = self._contacts[target].peer_at(source.server)
        if peer is not None and peer.process is source:
            peer.cluster_id = source.cluster_id
            self.discover(target)

    # ---------------------------------------------------------------------------------------------- closing

    def reset(self, connection: Connection) -> None:
        self.world.tally.add("resets")
        for process in (connection.dialler, connection.acceptor):
            self._after(self._delay(), self._give_up_now, connection, process)

    def drop(self, one: Process, other: Process) -> None:
        """Ends the connections between two processes at once, with all that is on its way there."""
        for connection in [c for c in self.open if {c.dialler, c.acceptor} == {one, other}]:
            for process in (one, other):
                self._give_up_now(connection, process)

    def left(self, process: Process, *, silently: bool) -> None:
        """A process has ended. Its kernel closes the connections, except after a power loss."""
        for connection in [c for c in self.open if process in (c.dialler, c.acceptor)]:
            other = connection.other(process)
            self._close(connection, process)
            reachable = self._both_ways(process.host, other.host)
            timeout = self._failure_timeout() if silently or not reachable else self._delay()
            self._after(timeout, self._give_up_now, connection, other)

    def _give_up(self, connection: Connection, process: Process) -> None:
        if not self._both_ways(connection.dialler.host, connection.acceptor.host):
            self._give_up_now(connection, process)

    def _give_up_now(self, connection: Connection, process: Process) -> None:
        if connection.is_open_at(process):
            self._close(connection, process)

    def _close(self, connection: Connection, process: Process) -> None:
        """One end closes. The other learns of it when that can reach it, or finds out by itself."""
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
            self._after(self._delay(), self._give_up_now, connection, other)
        else:
            self._after(self._failure_timeout(), self._give_up_now, connection, other)
        if process.alive:
            self._forget(process, connection)

    def _forget(self, process: Process, connection: Connection) -> None:
        """A living process has one connection less, and dials again if it had dialled that."""
        contacts, other = self._contacts[process], connection.other(process)
        node_id, now = other.server.node_id, self._seconds()
        if process is connection.dialler:
            contacts.book.closed(node_id, connection.dial, now)
            self._dial_at(process, self.world.schedule.now + REDIAL_MS)
        peer = contacts.peers.get(node_id)
        if peer is None or connection not in peer.connections:
            return
        peer.connections.remove(connection)
        if not peer.connections:
            contacts.book.departed(other.server, now)
            self._after(REMEMBERED_MS, self.discover, process)
        if peer.reverse is connection:
            peer.reverse = None
            self._go_reverse(process, node_id)
        elif peer.connections:
            self._after(ONE_WAY_MS, self._go_reverse, process, node_id)
        self._update_route(process, peer)

    # ------------------------------------------------------------------------------------------- travelling

    def request(self, process: Process, to: ServerId, message: Message) -> None:
        """On the connection that leads to that very server; nowhere if there is none."""
        peer = self._contacts[process].peer_at(to)
        connection = peer.route if peer is not None else None
        if connection is not None:
            there = process is connection.dialler
            if not isinstance(message, TimeoutNow):
                connection.sent.setdefault((there, message.seq), self.world.schedule.now)
            self._send(connection, there, message)

    def reply(self, connection: Connection, process: Process, message: Message) -> None:
        if connection.is_open_at(process):
            self._send(connection, process is connection.dialler, message)

    def _send(self, connection: Connection, there: bool, message: Message) -> None:
        self.world.tally.add("messages")
        plan, rng = self.world.plan, self.world.rng
        if not self.calm:
            if plan.loss and rng.random() < plan.loss:
                return
            if plan.duplication and rng.random() < plan.duplication:
                self._after(self._delay(), self._arrive, connection, there, message)
        now = self.world.schedule.now
        at = now + self._delay()
        if self.calm or not plan.reordering or rng.random() >= plan.reordering:
            at = max(at, connection.there_by if there else connection.back_by)
            if there:
                connection.there_by = at
            else:
                connection.back_by = at
        self._after(at - now, self._arrive, connection, there, message)

    def _arrive(self, connection: Connection, there: bool, message: Message) -> None:
        source, target = connection.dialler, connection.acceptor
        if not there:
            source, target = target, source
        if not connection.is_open_at(target) or not target.alive:
            return
        way = source.host, target.host
        is_congested = way in self._congested
        waits = connection.held and any(direction is there for direction, _ in connection.held)
        if waits or is_congested or way in self._cut:
            if self.world.plan.holds or is_congested:
                connection.held.append((there, message))
            return
        if source in connection.unannounced and isinstance(
            message, (AppendEntriesRequest, InstallSnapshotRequest)
        ):
            connection.unannounced.remove(source)
            self._hear_cluster(target, source)
        target.receive(source.server, message, connection)

    def _release(self, connection: Connection) -> None:
        """A partition healed: what TCP had kept arrives, in its order."""
        held, connection.held = connection.held, []
        for there, message in held:
            self._arrive(connection, there, message)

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
