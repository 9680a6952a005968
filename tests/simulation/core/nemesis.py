"""Fault injection, with a method for each of `plan.FAULTS`. Faults last until they expire or heal."""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.messages import InstallSnapshotRequest
from casty.raft.types import ServerId
from tests.simulation.core.late_entries import LateEntries
from tests.simulation.core.left_behind import LeftBehind, is_locked
from tests.simulation.core.plan import OLD_COPY
from tests.simulation.core.stale_disks import LOST_WRITES_ADMITTED, STALE_DISK_ADMITTED

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process
    from tests.simulation.core.stale_disks import DiskCopy
    from tests.simulation.core.world import World


class Nemesis:
    """The fault injector, which starts random faults at random times while it is `active`.

    Each fault method returns whether the fault could be applied. Some faults only set a trigger, and take
    effect when a server later calls one of the `on_*` hooks.
    """

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.active = False
        self._generation = 0
        self._crashes_after_write = False
        self._late_entries: LateEntries | None = None
        self._repeats_chunk = False
        self._splits_change = False
        self._leaves_behind = world.plan.leaves_behind
        self._copies_early = OLD_COPY in world.plan.faults and world.plan.seed % 3 == 0
        self._torn: dict[Process, DiskCopy] = {}
        """The processes that will lose their next synced write, each with a copy of its disk from before it."""
        self._delayed_leader: Process | None = None
        """The leader whose messages are delayed until another server campaigns."""
        self._kinds: dict[str, Callable[[], bool]] = {
            "crash": lambda: self._crash(self._random_host()),
            "crash leader": lambda: self._crash(self._leader()),
            "crash all": self._crash_all,
            "pause": lambda: self._pause(self._random_host()),
            "pause leader": lambda: self._pause(self._leader()),
            "split": self._split,
            "isolate leader": self._isolate_leader,
            "one way": self._one_way,
            "bridge": self._bridge,
            "ring": self._ring,
            "reset": self._reset,
            "slow links": self._slow_links,
            "stall": lambda: self._stall(self._random_host()),
            "stall leader": lambda: self._stall(self._leader()),
            "lose disk": self._lose_disk,
            "disk error": self._disk_error,
            "late ack": self._late_ack,
            "full inbox": self._full_inbox,
            "ambush": self._arm_crash_after_write,
            "double": self._duplicate_node,
            "extra": self._extra,
            "late entries": self._delay_entries,
            "empty twin": self._empty_duplicate,
            "repeated chunk": self._repeat_chunk,
            "cut off and stalled": self._cut_off_and_stall,
            "replaced while paused": self._replace_while_paused,
            "split change": self._split_change,
            OLD_COPY: self._old_copy,
            "lying disk": self._lying_disk,
            "torn sector": self._torn_sector,
        }

    def start(self) -> None:
        self.active = True
        self._generation += 1
        self.world.schedule.after(self._pause_between(), self._inject_next, self._generation)
        if self.world.plan.resets_every:
            self.world.schedule.after(self.world.plan.resets_every, self._reset_now_and_then, self._generation)

    def inject(self, kind: str) -> bool:
        """Inject one fault of the given kind, and return whether it could be applied."""
        if self.world.trace is not None:
            self.world.trace.world(f"--- {kind}")
        if not self._kinds[kind]():
            return False
        self.world.counters.fault(kind)
        return True

    def depose(self) -> None:
        """Force an election by isolating the leader for a while, or by restarting it if it is the
        only server.
        """
        leader = self._leader()
        others = [host for host in self.world.hosts if host is not leader and host.up is not None]
        if leader is None:
            return
        if not others:
            leader.crash(power=True)
            leader.start()
            return
        links = _between([leader], others)
        for link in links:
            self.world.network.cut(*link)
        self.world.schedule.run(self.world.schedule.now + 8 * self.world.plan.options.election_ms)
        for link in links:
            self.world.network.heal(*link)

    def _inject_next(self, generation: int) -> None:
        if self.active and generation == self._generation:
            if not self.inject(self.rng.choice(self.world.plan.faults)):
                self.inject(self.rng.choice(("reset", "pause")))
            self.world.schedule.after(self._pause_between(), self._inject_next, generation)

    def _pause_between(self) -> int:
        return self.rng.randint(1, 2 * self.world.plan.fault_every)

    def _fault_duration(self) -> int:
        return self.rng.randint(1, 2 * self.world.plan.fault_length)

    def _later(self, act: Callable[[], None]) -> None:
        """Schedule `act` to end a fault after a random duration, unless fault injection has stopped by then."""

        def end() -> None:
            if self.active:
                act()

        self.world.schedule.after(self._fault_duration(), end)

    def on_control_write(self, process: Process) -> None:
        """Trigger any faults waiting for a server to write a member list lock, a no-op or a configuration."""
        if self._splits_change and self.active:
            self._split_voters(process)
        if self._leaves_behind and self.active and process.led_term:
            self.world.schedule.after(0, self._leave_behind, process)
        if self._crashes_after_write and self.active:
            self._crashes_after_write = False
            self.world.schedule.after(
                self.rng.randint(0, 2 * self.world.plan.latency[1]), self._crash_after_write, process
            )

    def _leave_behind(self, leader: Process) -> None:
        others = [process for process in self.world.up() if process is not leader]
        if self.world.plan.seed % 2:
            others = [process for process in others if is_locked(process)]
        else:
            others = [process for process in others if process.chain.configuration is not None]
        if others and self._leaves_behind:
            self._leaves_behind = False
            LeftBehind(self.world, self.rng.choice(others))

    def _crash_after_write(self, process: Process) -> None:
        """Cut the power to `process` or sometimes another server, possibly destroying its disk."""
        others = [other for other in self.world.hosts if other is not process.host and other.up is not None]
        victim = self.rng.choice(others) if others and self.rng.random() < 0.3 else process.host
        if not self.active or victim.up is None:
            return
        loses = self._may_lose_a_store(victim) and self.rng.random() < 0.5
        if loses or not self.world.plan.memory_only:
            victim.crash(power=True)
            if loses and not self.world.plan.memory_only:
                victim.lose()
            self._later(victim.start)

    # --------------------------------------------------------------------------------------------- victims

    def _random_host(self) -> Host | None:
        up = [host for host in self.world.hosts if host.up is not None]
        return self.rng.choice(up) if up else None

    def _leader(self) -> Host | None:
        leading = [p.host for p in self.world.up() if p.status.role is Role.LEADER]
        return self.rng.choice(leading) if leading else None

    def _may_lose_a_store(self, host: Host) -> bool:
        """Return whether the plan allows another lost disk, or the cluster can survive and replace this one."""
        world = self.world
        if world.counters["lost disks"] < world.plan.lost_disks_max:
            return True
        return bool(world.plan.change_every) and world.can_do_without(host.holds)

    # ------------------------------------------------------------------------------------ processes and disks

    def _crash(self, host: Host | None) -> bool:
        if host is None or (self.world.plan.memory_only and not self._may_lose_a_store(host)):
            return False
        host.crash(power=self.rng.random() < 0.7)
        self._later(host.start)
        return True

    def _crash_all(self) -> bool:
        if self.world.plan.memory_only:
            return False
        for host in self.world.hosts:
            self._crash(host)
        return True

    def _pause(self, host: Host | None) -> bool:
        process = host.up if host is not None else None
        if process is None or process.paused:
            return False
        process.pause()
        self._later(process.resume)
        return True

    def _stall(self, host: Host | None) -> bool:
        if host is None or self.world.plan.memory_only:
            return False
        host.disk.stalled_until = self.world.schedule.now + self._fault_duration()
        return True

    def _arm_crash_after_write(self) -> bool:
        """Arrange a power loss just after the next write of a member list lock, a no-op or a configuration."""
        self._crashes_after_write = True
        return True

    def _late_ack(self) -> bool:
        """Delay the leader's messages until another server campaigns.

        The leader's last entry then reaches some voters just before the vote request. If their disks are slow,
        they send the acknowledgment and the vote together.
        """
        leader = self._leader()
        process = leader.up if leader is not None else None
        if process is None or process.paused or self.world.plan.memory_only or self._delayed_leader is not None:
            return False
        for host in self.world.hosts:
            self.world.network.congest(process.host, host)
        self._delayed_leader = process
        self.world.clients.propose(process, 0)
        self.world.schedule.after(
            4 * self.world.plan.options.election_ms, self._release_messages, process, self.world.hosts
        )
        return True

    def on_campaign(self, candidate: Process) -> None:
        """Continue a pending "late ack" fault now that `candidate` has written a vote for itself."""
        leader = self._delayed_leader
        if leader is None or leader is candidate or not self.active:
            return
        others = [host for host in self._shuffled() if host not in (leader.host, candidate.host)]
        voters = others[: self.world.plan.options.expected_size // 2]
        if self.rng.random() < 0.7:
            for voter in voters:
                wait = self.rng.randint(1, self.world.plan.options.election_ms)
                voter.disk.stalled_until = self.world.schedule.now + wait
        self._cut(
            _between([leader.host], [host for host in self.world.hosts if host not in (leader.host, *voters)])
        )
        self.world.schedule.after(0, self._release_messages, leader, self.world.hosts)

    def _release_messages(self, leader: Process, hosts: list[Host]) -> None:
        """Deliver the leader's delayed messages, except across partitions."""
        if self._delayed_leader is leader:
            self._delayed_leader = None
            for host in hosts:
                self.world.network.relieve(leader.host, host)

    def _full_inbox(self) -> bool:
        """Pause a follower, and cut the leader off from all other servers so that it is replaced.

        The follower then handles entries from both leaders in one loop iteration, and must not acknowledge any
        that it never wrote (APPEND-7).
        """
        leader = self._leader()
        others = [host for host in self._shuffled() if host is not leader and host.up is not None]
        follower = others[0].up if others else None
        if leader is None or leader.up is None or follower is None or follower.paused or len(others) < 3:
            return False
        follower.pause()
        self._cut(_between([leader], others[1:]))
        self.world.clients.propose(leader.up, 0)
        election = self.world.plan.options.election_ms
        self.world.schedule.after(self.rng.randint(2, 8) * election, follower.resume)
        return True

    def _delay_entries(self) -> bool:
        leader = self._leader()
        plan = self.world.plan
        others = [host for host in self._shuffled() if host is not leader and host.up is not None]
        if leader is None or leader.up is None or leader.up.paused or not plan.snapshot_every:
            return False
        if self._late_entries is not None and not self._late_entries.is_over:
            return False
        if len(others) - 1 <= plan.options.expected_size // 2:
            return False
        follower = others[0].up
        assert follower is not None
        self._late_entries = LateEntries(self.world, leader.up, follower, others[1:])
        return True

    def on_snapshot_sent(self, source: Process, to: ServerId, request: InstallSnapshotRequest) -> None:
        """Trigger any faults waiting for a leader to send a snapshot chunk."""
        if not self.active:
            return
        if self._late_entries is not None:
            self._late_entries.on_snapshot_sent(source, to, request)
        receiver = next((process for process in self.world.up() if process.server == to), None)
        if self._repeats_chunk and request.data and not request.done and receiver and not receiver.paused:
            self._repeats_chunk = False
            receiver.pause()
            self.world.schedule.after(5 * self.world.plan.options.election_ms // 2, receiver.resume)

    def _repeat_chunk(self) -> bool:
        """Pause the next receiver of a snapshot chunk until the leader has sent that chunk again (SNAP-2)."""
        self._repeats_chunk = True
        return True

    def _cut_off_and_stall(self) -> bool:
        """Stall the leader's disk while the followers commit, and then isolate the leader.

        It can then receive its successor's snapshot before its disk recovers, and must still give each client
        exactly one answer (COMMIT-4).
        """
        leader = self._leader()
        election = self.world.plan.options.election_ms
        if leader is None or self.world.plan.memory_only:
            return False
        others = [host for host in self.world.hosts if host is not leader]
        leader.disk.stalled_until = self.world.schedule.now + 9 * election
        if leader.up is not None:
            self.world.clients.propose(leader.up, 0)
        self.world.schedule.after(election // 2, self._cut_for, _between([leader], others), 4 * election)
        return True

    def _replace_while_paused(self) -> bool:
        """Pause and isolate the leader while the other servers elect a new one.

        It resumes with stale responses and new read requests in its inbox, and must not serve a stale read
        (READ-2).
        """
        leader = self._leader()
        plan = self.world.plan
        if leader is None or leader.up is None or leader.up.paused:
            return False
        links = _between([leader], [host for host in self.world.hosts if host is not leader])
        leader.up.pause()
        self.world.schedule.after(2 * plan.latency[1], self._cut_for, links, 6 * plan.options.election_ms)
        self.world.schedule.after(self.rng.randint(3, 5) * plan.options.election_ms, leader.up.resume)
        return True

    def _split_change(self) -> bool:
        """Request a change of voters, and arrange to partition the new voters from the old ones (MEMBERS-3)."""
        leader = self._leader()
        process = leader.up if leader is not None else None
        if process is None or process.chain.configuration is None:
            return False
        self._splits_change = True
        others = [voter.node_id for voter in process.chain.configuration.voters if voter != process.server]
        self.world.changes.replace_one(process, process.chain.configuration, others)
        return True

    def _split_voters(self, leader: Process) -> None:
        """Partition a joint configuration so that each side has a majority of only one voter list,
        if possible.
        """
        configuration = leader.chain.configuration
        if not leader.led_term or configuration is None or not configuration.outgoing:
            return
        voters = configuration.voters
        outgoing = configuration.outgoing
        ranked = sorted(voters, key=lambda voter: (voter != leader.server, voter in outgoing))
        near = {leader.server, *ranked[: len(voters) // 2 + 1]}
        if 2 * len(set(outgoing) - near) > len(outgoing):
            self._splits_change = False
            hosts = [host for host in self.world.hosts if host.holds in near]
            others = [host for host in self.world.hosts if host.holds not in near]
            self._cut_for(_between(hosts, others), 5 * self.world.plan.options.election_ms)
            self.world.counters.add("changes split")

    def _cut_for(self, links: list[tuple[Host, Host]], duration: int) -> None:
        if self.active:
            for link in links:
                self.world.network.cut(*link)
                self.world.schedule.after(duration, self.world.network.heal, *link)

    def _lose_disk(self) -> bool:
        host = self._random_host()
        if host is None or not self._may_lose_a_store(host) or host.up is None:
            return False
        host.crash(power=True)
        if not self.world.plan.memory_only:
            host.lose()
        self._later(host.start)
        return True

    def _disk_error(self) -> bool:
        host = self._random_host()
        if host is None or self.world.plan.memory_only:
            return False
        host.disk.fails_next = True
        self._later(lambda: self.world.repair_disk(host))
        return True

    def _duplicate_node(self) -> bool:
        """Temporarily start a second process with the node id of a running one, on its own disk."""
        host = self._random_host()
        if host is None or self.world.has_duplicate(host):
            return False
        twin = self.world.add_duplicate(host)
        twin.start()
        self._later(lambda: self.world.stop_duplicate(twin))
        return True

    def _empty_duplicate(self) -> bool:
        """Start a duplicate of a member's node id on an empty disk, and keep it running after the faults end.

        The real member must still be able to reconnect (HELLO-12).
        """
        host = self._random_host()
        world = self.world
        if host is None or world.has_duplicate(host) or not world.is_member(host):
            return False
        if not world.plan.memory_only and self.rng.random() < 0.7:
            self._crash(host)
        twin = world.add_duplicate(host)
        twin.stays = True
        twin.start()
        return True

    def _extra(self) -> bool:
        """Start a surplus node with a new node id."""
        if len(self.world.hosts) > 2 * self.world.plan.options.expected_size + 1:
            return False
        extra = self.world.add_extra()
        extra.start()
        if self.rng.random() < 0.7:
            self._later(lambda: self.world.stop_surplus(extra))
        return True

    def _old_copy(self) -> bool:
        """Copy a server's disk now, and restore that stale copy later."""
        process = self._pick_for_data_loss()
        if process is None:
            return False
        copy = self._copy(process, STALE_DISK_ADMITTED)
        self._later(lambda: self._restore_copy(process.host, process.server, copy))
        return True

    def on_lock_write(self, process: Process) -> None:
        """In some runs, copy a server's disk just before it locks a member list, and restore the copy later.

        The restored server is FRESH although it is one of the cluster's founding members (FORM-13).
        """
        has_granted = self.world.checker.disk_models[process.server].hard_state.lock == ()  # spec FORM-15
        if self._copies_early and has_granted and self.active and not self.world.stale_disks.copied_servers:
            copy = self._copy(process, STALE_DISK_ADMITTED)
            self._later(lambda: self._restore_copy(process.host, process.server, copy))

    def _lying_disk(self) -> bool:
        """Simulate a disk that reports cached writes as durable and then loses them in a power failure.

        Log records are chained, so what survives is always a prefix of the writes.
        """
        process = self._pick_for_data_loss()
        if process is None or self.world.plan.memory_only:
            return False
        copy = self._copy(process, LOST_WRITES_ADMITTED)
        self._later(lambda: self._restore_copy(process.host, process.server, copy))
        return True

    def _torn_sector(self) -> bool:
        """Simulate a power failure that destroys an already synced sector, so that the log loses its last
        write.
        """
        process = self._pick_for_data_loss()
        if process is None or self.world.plan.memory_only:
            return False
        self._torn[process] = self._copy(process, LOST_WRITES_ADMITTED)
        return True

    def on_synced(self, process: Process) -> None:
        """Trigger a pending "torn sector" fault now that `process` has synced a write and acted on it."""
        copy = self._torn.pop(process, None)
        if copy is not None and self.active:
            wait = self.rng.randint(0, 2 * self.world.plan.latency[1])
            self.world.schedule.after(wait, self._restore_copy, process.host, process.server, copy)

    def _pick_for_data_loss(self) -> Process | None:
        """Pick a random process to lose synced data, or return None if that could affect more than
        a minority.
        """
        host = self._random_host()
        stale_disks = self.world.stale_disks
        process = host.up if host is not None else None
        if process is None or process.has_disk_error or process.server in stale_disks.copied_servers:
            return None
        return (
            process
            if len(stale_disks.copied_servers) < (self.world.plan.options.expected_size - 1) // 2
            else None
        )

    def _copy(self, process: Process, verdict: str) -> DiskCopy:
        disk_model = self.world.checker.disk_models[process.server]
        return self.world.stale_disks.copy_disk(process.host, process.server, disk_model, verdict)

    def _restore_copy(self, host: Host, server: ServerId, copy: DiskCopy) -> None:
        """Crash the server and restore `copy` over its disk, unless the disk has been replaced or
        is unchanged.
        """
        process = host.process
        if process is None or process.server != server or host.stopped:
            return
        host.crash(power=False)
        if host.disk.store.revision > copy.revision:
            host.disk.store = copy.store
            self.world.checker.replaced_disks[server] = self.world.checker.disk_models[server]
            self.world.checker.disk_models[server] = copy.disk_model
            self.world.stale_disks.restored[server] = copy
        self._later(host.start)

    # ------------------------------------------------------------------------------------------- the network

    def _cut(self, pairs: list[tuple[Host, Host]]) -> bool:
        """Block traffic for each (source, target) pair for a random duration."""
        network = self.world.network
        for source, target in pairs:
            network.cut(source, target)

        def heal() -> None:
            for source, target in pairs:
                network.heal(source, target)

        self._later(heal)
        return bool(pairs)

    def _shuffled(self) -> list[Host]:
        return self.rng.sample(self.world.hosts, len(self.world.hosts))

    def _split(self) -> bool:
        hosts = self._shuffled()
        at = self.rng.randint(1, max(1, len(hosts) - 1))
        return self._cut(_between(hosts[:at], hosts[at:]))

    def _isolate_leader(self) -> bool:
        """Isolate the leader, in half of the cases for long enough that it must step down (LEADER-4)."""
        leader = self._leader()
        if leader is None:
            return False
        links = _between([leader], [host for host in self.world.hosts if host is not leader])
        if self.rng.random() < 0.5:
            return self._cut(links)
        self._cut_for(links, 4 * self.world.plan.options.election_ms + self.world.plan.drain_lag)
        return True

    def _one_way(self) -> bool:
        host = self._leader() if self.rng.random() < 0.5 else self._random_host()
        others = [other for other in self._shuffled() if other is not host]
        if host is None or not others:
            return False
        others = others[: self.rng.randint(1, len(others))]
        outward = self.rng.random() < 0.5
        return self._cut([(host, other) if outward else (other, host) for other in others])

    def _bridge(self) -> bool:
        """Partition the hosts into two halves, with one host in the middle that reaches both."""
        hosts = self._shuffled()
        middle = len(hosts) // 2
        return len(hosts) > 2 and self._cut(_between(hosts[:middle], hosts[middle + 1 :]))

    def _ring(self) -> bool:
        """Arrange the hosts in a ring and cut distant pairs apart, so that each sees a different majority."""
        hosts = self._shuffled()
        count = len(hosts)
        reach = count // 4 + (count % 4 > 1)
        far = [
            (hosts[i], hosts[j])
            for i in range(count)
            for j in range(count)
            if reach < min((i - j) % count, (j - i) % count)
        ]
        return self._cut(far)

    def _reset(self) -> bool:
        connections = self.world.network.open
        if not connections:
            return False
        for _ in range(self.rng.randint(1, 4)):
            self.world.network.reset(self.rng.choice(connections))
        return True

    def _reset_now_and_then(self, generation: int) -> None:
        if self.active and generation == self._generation:
            if self.world.network.open:
                self.world.network.reset(self.rng.choice(self.world.network.open))
            wait = self.rng.randint(1, 2 * self.world.plan.resets_every)
            self.world.schedule.after(wait, self._reset_now_and_then, generation)

    def _slow_links(self) -> bool:
        self.world.network.slowed_until = self.world.schedule.now + self._fault_duration()
        return True


def _between(these: list[Host], those: list[Host]) -> list[tuple[Host, Host]]:
    """Return every (source, target) pair between two groups of hosts, in both directions."""
    return [pair for one in these for other in those for pair in ((one, other), (other, one))]
