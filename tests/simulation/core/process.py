"""A simulated server process: a thin I/O shell around the Raft core, in virtual time."""

from typing import TYPE_CHECKING

from casty.raft.events import (
    ChunkLoaded,
    Committed,
    Discovered,
    EntriesLoaded,
    Event,
    LeaderDown,
    LoadChunk,
    LoadEntries,
    Outgoing,
    Persisted,
    Ready,
    Received,
    Restored,
    Route,
    SnapshotTaken,
    Status,
    Stored,
    Ticked,
)
from casty.raft.log import UNLIMITED
from casty.raft.membership import MembershipState
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Refusal,
    Request,
    VoteRequest,
    VoteResponse,
)
from casty.raft.node import Raft
from casty.raft.types import (
    ClusterId,
    Configuration,
    EntryKind,
    Index,
    Millis,
    Recovered,
    ServerId,
    Snapshot,
    Write,
)
from casty.raft_host.members.stale_data import StaleDataDetector
from tests.simulation.core.cluster_model import ClusterModel
from tests.simulation.core.fast_random import FastRandom
from tests.simulation.core.log_hash_chain import LogHashChain
from tests.simulation.core.network import Connection
from tests.simulation.core.plan import host_options
from tests.simulation.core.state_machine import StateMachine
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.barriers import Barrier
    from tests.simulation.core.host import Host
    from tests.simulation.core.world import World

DAMAGED = 5
"""One in this many snapshots is treated as corrupt."""

READIES_MAX = 100
"""The most `Ready` batches that the core may produce in a row before it counts as looping.

A leader can legitimately produce 64, one for each request in its in-flight window.
"""


class Process:
    """One boot of a simulated server: it feeds events to the Raft core and performs the resulting I/O.

    The process uses its host's disk and clock, and the world's network and schedule. It also stores the
    checkers' bookkeeping for this boot. After `die`, it ignores all events.
    """

    def __init__(self, world: World, host: Host, recovered: Recovered, boot: int) -> None:
        self.world = world
        self.host = host
        self.boot = boot
        self.server = ServerId(host.node_id, recovered.store_id)
        self.boot_id = recovered.boots[0].boot_id
        self.boots = recovered.boots if world.plan.advertises_revisions else ()
        self.revisions = StaleDataDetector(recovered.peers)
        self.alive = True
        self.has_disk_error = False
        """Whether a disk error has stopped Raft while the process keeps running (PERSIST-4)."""
        self.paused = False
        self._inbox: list[Event] = []
        self._wake_at: int | None = None
        self._drain_due = False
        self.machine = StateMachine()
        self._apply_queue: list[Committed | Restored] = []
        self._states: dict[Snapshot, bytes] = {}
        """The data of each snapshot that is queued for the state machine to restore."""
        self._saving = False
        # Bookkeeping for the checkers.
        self.asked: dict[tuple[ServerId, int], Request] = {}
        self.asked_at: dict[tuple[ServerId, int], int] = {}
        self.heard: dict[ServerId, int] = {}
        """For each follower, the send time of the latest AppendEntries request that it has answered."""
        self.granted: dict[int, set[ServerId]] = {}
        self.pre_granted: dict[int, set[ServerId]] = {}
        """The servers that granted a pre-vote, keyed by the sequence number of the round."""
        self.unchecked_events = 0
        """The number of events that the core has handled since its output was last checked."""
        self.resumed_at = 0
        self.highest_sent_term = 0
        """The highest term in any message that this process has sent."""
        self.inherited = 0
        """The index of the last entry from an earlier term when this process became leader."""
        self.discovered: list[frozenset[ServerId]] = [frozenset({self.server})]
        self.fresh_when_asked: dict[tuple[ServerId, Request], set[frozenset[ServerId]]] = {}
        """For each vote request received while FRESH, the sets of discovered servers at each delivery."""
        self.transfers_sent = 0
        """The number of TimeoutNow messages that this process has sent to transfer its leadership."""
        self.abandoned_terms: set[int] = set()
        """The terms in which this process has abandoned a pre-vote round in favor of another server's."""
        self.barriers: list[Barrier] = []
        self.model: ClusterModel | None = None
        self.chain = LogHashChain()
        self.configuration: Configuration | None = None
        """The core's configuration when it was last compared with the model of the log."""
        self.status: Status
        self.led_term = 0
        self.commit = 0
        self.delivered_index = 0
        rng = FastRandom(f"core {world.plan.seed} {host.name} {boot}")
        self.raft = Raft(self.server, host_options(world.plan, host.name), recovered, rng, self.clock())

    @property
    def revision(self) -> int | None:
        """The storage revision to advertise, or None if the plan does not advertise revisions (HELLO-10)."""
        return self.host.disk.store.revision if self.boots else None

    @property
    def cluster_id(self) -> ClusterId | None:
        """The cluster id to announce, or None until the server has entries or a snapshot."""
        configuration = self.raft.configuration
        return configuration.cluster_id if configuration is not None else None

    def start(self) -> None:
        """Perform the core's initial output. The invariant checker must already know of this process."""
        self._settle()

    def clock(self) -> Millis:
        return Millis(self.host.clock.read(self.world.schedule.now))

    # -------------------------------------------------------------------------------------------- events in

    def handle(self, event: Event) -> None:
        """Pass an event to the core and perform its output, or queue the event if the process is paused."""
        if not self.alive or self.has_disk_error:
            return
        if self.paused:
            self._inbox.append(event)
            return
        self._step(event)
        lag = 0 if self.world.network.calm else self.world.plan.drain_lag
        if not lag:
            self._settle()
        elif not self._drain_due:
            self._drain_due = True
            self.world.schedule.after(self.world.rng.randint(0, lag), self._drain)

    def _step(self, event: Event) -> None:
        self.world.stepped += 1
        self.unchecked_events += 1
        self._record_event(event)
        if self.barriers:
            self.world.barriers.on_event(self, event)
        if isinstance(event, Received) and isinstance(event.message, PreVoteRequest):
            self._step_pre_vote_request(event)
            return
        loses_leader = isinstance(event, LeaderDown) and event.server == self.raft.leader
        self.raft.step(event, self.clock())
        if loses_leader:
            self._require_fast_failover()

    def _step_pre_vote_request(self, event: Received) -> None:
        """Pass a pre-vote request to the core, and check that it costs at most one round per term (PREVOTE-1).

        The server must also keep its role: as a follower, it would report the leader that it has given up.
        """
        state = self.raft._state
        role = state.role
        had_round = state.vote_round is not None
        self.raft.step(event, self.clock())
        if state.role is not role:
            raise Violation("a pre-vote request changes no role", f"{self.server}: {role}, then {state.role}")
        if had_round and state.vote_round is None:
            if state.term in self.abandoned_terms:
                text = f"{self.server} abandons a second round in term {state.term}"
                raise Violation("no server can block elections", text)
            self.abandoned_terms.add(state.term)
            self.world.counters.add("pre-vote rounds abandoned")

    def _require_fast_failover(self) -> None:
        """Check that a follower gives up a leader that is down, and campaigns early if it votes (ELECT-1)."""
        if self.raft.leader is not None:
            raise Violation("fast failover", f"{self.server} still follows {self.raft.leader}")
        configuration = self.raft.configuration
        deadline = self.raft.deadline
        if configuration is None or self.server not in configuration.voters or deadline is None:
            return
        if deadline - self.clock() >= self.world.plan.options.election_ms:
            raise Violation("fast failover", f"{self.server} waits for a whole election timeout")

    def _record_event(self, event: Event) -> None:
        """Record what the checkers need to know about an event, before the core handles it."""
        if isinstance(event, Received):
            self._record_message(event.sender, event.message)
        elif isinstance(event, Discovered):
            self.discovered.append(event.servers)

    def _record_message(self, sender: ServerId, message: Message) -> None:
        match message:
            case AppendEntriesRequest():
                pass  # matched first for speed, as the most frequent message
            case AppendEntriesResponse():
                asked_at = self.asked_at.get((sender, message.seq), 0)
                if asked_at > self.heard.get(sender, 0):
                    self.heard[sender] = asked_at
            case VoteRequest() | PreVoteRequest():
                if self.raft.membership_state is MembershipState.FRESH:
                    self.fresh_when_asked.setdefault((sender, message), set()).add(self.discovered[-1])
            case VoteResponse() if message.vote_granted:
                self.granted.setdefault(message.request_term, set()).add(sender)
            case PreVoteResponse() if message.vote_granted:
                self.pre_granted.setdefault(message.seq, set()).add(sender)
            case _:
                pass

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Unpause the process, and handle all queued events in one loop iteration, as a real process would."""
        if not self.paused:
            return
        self.paused = False
        self.resumed_at = self.world.schedule.now
        inbox = self._inbox
        self._inbox = []
        if inbox and self.alive and not self.has_disk_error:
            for event in inbox:
                self._step(event)
            self._settle()
        self.wake()

    def die(self) -> None:
        self.alive = False
        self.world.checker.on_step_down(self)
        self.stop_raft()

    def stop_raft(self) -> None:
        """Tell the invariant checker that this process's Raft core has stopped permanently."""
        self.world.checker.on_step_down(self)

    # ------------------------------------------------------------------------------------------ effects out

    def _drain(self) -> None:
        self._drain_due = False
        if self.alive and not self.paused and not self.has_disk_error:
            self._settle()
        elif self.alive and self.paused:
            self._drain_due = True
            self.world.schedule.after(50, self._drain)

    def _settle(self) -> None:
        """Perform the core's output until it has no more, and then set the timer for its next deadline."""
        for _ in range(READIES_MAX):
            ready = self.raft.ready()
            if ready is None:
                break
            self._perform(ready)
        else:
            raise Violation("output is finite", f"{self.server} never stops producing output: {ready}")
        self.unchecked_events = 0
        self._set_timer()

    def _perform(self, ready: Ready) -> None:
        """Check one `Ready` batch, and perform its write, messages and state machine updates."""
        world = self.world
        is_new = self.model is None
        if ready.apply:
            ready.apply = list(map(self._read_back, ready.apply))
        world.checker.ready(self, ready)
        if is_new and self.model is not None:
            world.network.learned_cluster(self)
        if world.trace is not None:
            world.trace.ready(self, ready)
        if ready.write is not None:
            peers = self.revisions.to_write()
            self.host.disk.submit(self, ready.write if peers is None else ready.write._replace(peers=peers))
            self._trigger_faults(ready.write)
        for outgoing in ready.messages:
            self._send(outgoing)
        for effect in ready.apply:
            if not isinstance(effect, Stored):
                self._queue(effect)
        if not ready.has_only_common_effects:
            self._perform_uncommon(ready)

    def _perform_uncommon(self, ready: Ready) -> None:
        """Handle the less common parts of a `Ready`: client outcomes, disk reads, notices and data loss
        reports.
        """
        world = self.world
        for proposal in (*ready.refused_not_leader, *ready.refused_overloaded):
            world.clients.refused(self, proposal)
        for proposal in ready.uncertain_proposals:
            world.clients.lost(self, proposal)
        world.barriers.passed(self, ready.passed_barriers)
        world.reads.answered(self, ready.read_indexes)
        for outcome in ready.outcomes:
            if outcome.key is not None:  # None marks a change that the leader started itself
                world.changes.ended(self, outcome)
        for load in ready.storage_reads:
            if isinstance(load, LoadChunk):
                self._load_chunk(load)
            else:
                self._load(load)
        for notice in ready.notices:
            world.notices.append((world.schedule.now, self, notice))
        world.stale_disks.on_data_loss(ready.stale_members)
        for lost in ready.stale_members:
            self.revisions.record_loss(lost)
            world.network.disconnect_stale(self, lost)

    def _read_back(self, effect: Committed | Stored | Restored) -> Committed | Stored | Restored:
        """Convert a `Stored` range to a `Committed` effect by reading it from disk. Return others unchanged."""
        if not isinstance(effect, Stored):
            return effect
        first, last = effect
        self.world.counters.add("entries read back", last - first + 1)
        entries = self.host.disk.store.read_entries(first, UNLIMITED)
        return Committed(first, entries[: last - first + 1], {})

    def _load(self, load: LoadEntries) -> None:
        """Read entries for the core after a random delay.

        The read happens at either the start or the end of the delay, because the log may change in between.
        """
        store = self.host.disk.store
        plan = self.world.plan
        rng = self.world.rng
        self.world.counters.add("entries loaded")
        early = store.read_entries(*load) if rng.random() < 0.5 else None

        def answer() -> None:
            if self.alive and not self.has_disk_error:
                self.handle(EntriesLoaded(load.first, store.read_entries(*load) if early is None else early))

        lag = 0 if self.world.network.calm else plan.load_lag
        self.world.schedule.after(rng.randint(0, lag), answer)

    def _trigger_faults(self, write: Write) -> None:
        """Notify the fault injector of writes that its pending faults may be waiting for."""
        hard = write.hard_state
        nemesis = self.world.nemesis
        locks = hard is not None and bool(hard.lock) and self.chain.last == 0
        if locks:
            nemesis.on_lock_write(self)
        if locks or (write.entries and write.entries[0].kind is not EntryKind.COMMAND):
            nemesis.on_control_write(self)
        if hard is not None and hard.voted_for == self.server:
            nemesis.on_campaign(self)

    def _send(self, outgoing: Outgoing) -> None:
        if isinstance(outgoing.message, Refusal):
            self.world.counters.add("refusals")
            return
        if isinstance(outgoing.message, InstallSnapshotRequest):
            self.world.nemesis.on_snapshot_sent(self, outgoing.to, outgoing.message)
        if isinstance(outgoing.via, Connection):
            self.world.network.reply(outgoing.via, self, outgoing.message)
        else:
            is_out_of_band = outgoing.via is Route.OUT_OF_BAND
            self.world.network.request(self, outgoing.to, outgoing.message, is_out_of_band=is_out_of_band)

    def receive(self, sender: ServerId, message: Message, via: Connection) -> None:
        if self.world.trace is not None:
            self.world.trace.received(self, sender, message)
        self.handle(Received(sender, message, via))

    def find_request(self, via: object, seq: int) -> Request | None:
        """Return the request with sequence number `seq` that the peer on connection `via` sent to
        this server.
        """
        assert isinstance(via, Connection), f"an answer without a connection: {via}"
        return via.other(self).asked.get((self.server, seq))

    def _load_chunk(self, load: LoadChunk) -> None:
        """Schedule the read of a snapshot chunk, which may take longer than the leader's retry timeout."""
        lag = 0 if self.world.network.calm else self.world.plan.load_lag
        self.world.schedule.after(self.world.rng.randint(0, lag), self._loaded, load)

    def _loaded(self, load: LoadChunk) -> None:
        """Pass a snapshot chunk to the core, or None if the snapshot is damaged or no longer being sent."""
        if self.alive and not self.has_disk_error:
            leadership = self.raft._state.leadership
            progress = leadership.progress.get(load.to) if leadership is not None else None
            is_needed = progress is not None and progress.transfer and progress.transfer.loading == load
            data = None
            if is_needed and not self._replace_damaged(load.snapshot):
                data = self._read(load.snapshot, load.offset, load.size)
            self.handle(ChunkLoaded(load, data))

    def _replace_damaged(self, snapshot: Snapshot) -> bool:
        """Treat some snapshots as corrupt when the leader reads them, and return whether this one was replaced.

        The replacement is a snapshot of the current state. It often has the same index, and always has
        different bytes (STORE-28).
        """
        present = self._snapshot_metadata()
        is_damaged = snapshot.checksum % DAMAGED == 0 and snapshot == self.raft.snapshot
        if not is_damaged or present is None or present.last_included_index < snapshot.last_included_index:
            return False
        self.world.counters.add("damaged snapshots")
        data = self._serialize().ljust(snapshot.size + 1, b".")
        self.handle(SnapshotTaken(self.host.disk.store.save_snapshot(present, [data])))
        return True

    def _read(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        try:
            return self.host.disk.store.read_chunk(snapshot, offset, size)
        except OSError as error:
            raise Violation("snapshots stay while they are needed", f"{self.server}: {error}") from error

    def persisted(self, token: int) -> None:
        self.handle(Persisted(token))

    # ------------------------------------------------------------------------------------------------- time

    def _set_timer(self) -> None:
        """Schedule a timer for the core's deadline, unless an earlier timer is already pending."""
        deadline = self.raft.deadline
        if deadline is None:
            return
        at = self.host.clock.when(deadline)
        if self._wake_at is None or at < self._wake_at:
            now = self.world.schedule.now
            self._wake_at = max(at, now)
            self.world.schedule.after(self._wake_at - now, self._timer, self._wake_at)

    def _timer(self, at: int) -> None:
        if self._wake_at == at:
            self._wake_at = None
            self.wake()

    def wake(self) -> None:
        if not self.alive or self.paused or self.has_disk_error:
            return
        deadline = self.raft.deadline
        if deadline is not None and deadline <= self.clock():
            self.handle(Ticked())
            after = self.raft.deadline
            if after is not None and after <= self.clock():
                raise Violation("ticks advance the deadline", f"{after} at {self.clock()}, after a tick")
        self._set_timer()

    # ---------------------------------------------------------------------------------------- state machine

    def _queue(self, effect: Committed | Restored) -> None:
        """Queue entries or a snapshot for the state machine, which applies them in order after a
        random delay.
        """
        if isinstance(effect, Restored):
            self._states[effect.snapshot] = self._read(effect.snapshot, 0, effect.snapshot.size)
        self._apply_queue.append(effect)
        lag = self.world.plan.apply_lag
        if not lag:
            self._apply_next()
        elif len(self._apply_queue) == 1:
            self.world.schedule.after(self.world.rng.randint(0, lag), self._apply_next)

    def _apply_next(self) -> None:
        if not self.alive:
            return
        effect = self._apply_queue.pop(0)
        if isinstance(effect, Restored):
            self.machine.restore(self._states.pop(effect.snapshot))
            self.world.counters.add("snapshots restored")
        else:
            for index, entry in enumerate(effect.entries, effect.first_index):
                self.machine.apply(index, entry)
                self.world.checker.applied(self)
        self.world.checker.applied(self)
        self._consider_snapshot()
        if self._apply_queue:
            self.world.schedule.after(self.world.rng.randint(0, self.world.plan.apply_lag), self._apply_next)

    def _consider_snapshot(self) -> None:
        plan = self.world.plan
        applied = self.machine.applied
        behind = applied - self.raft.snapshot_index
        if not plan.snapshot_every or self._saving or behind < plan.snapshot_every or self.has_disk_error:
            return
        snapshot = self._snapshot_metadata()
        if snapshot is None:
            return
        self._saving = True
        data = self._serialize()
        self.world.schedule.after(self.host.disk.latency(), self._saved, snapshot, data)

    def _serialize(self) -> bytes:
        """Return the applied state as snapshot data, padded as the plan says."""
        plan = self.world.plan
        return self.machine.serialize(plan.snapshot_padding).ljust(plan.snapshot_bytes_min, b".")

    def _snapshot_metadata(self) -> Snapshot | None:
        """Return snapshot metadata for the applied state, or None if a pending restore has superseded it."""
        index = Index(self.machine.applied)
        origin = self.raft.origin
        term = self.raft.log.term_at(index)
        if term is None or origin is None:
            return None
        return Snapshot(index, term, origin, self.raft.configuration_at(index))

    def _saved(self, snapshot: Snapshot, data: bytes) -> None:
        if not self.alive or self.has_disk_error:
            return
        self._saving = False
        saved = self.host.disk.store.save_snapshot(snapshot, [data])
        self.world.counters.add("snapshots taken")
        self.handle(SnapshotTaken(saved))
