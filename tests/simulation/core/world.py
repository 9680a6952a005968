"""The state of one simulation: hosts, network, clients, faults and the invariant checker."""

from __future__ import annotations

from string import ascii_lowercase
from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.notices import Notice
from casty.raft.types import ClusterId, Configuration, Members, ServerId
from tests.simulation.core.changes import Changes
from tests.simulation.core.clients import Clients
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.copies import Copies
from tests.simulation.core.cut_off import CutOff
from tests.simulation.core.fast_random import FastRandom
from tests.simulation.core.host import Host
from tests.simulation.core.invariant_checker import InvariantChecker
from tests.simulation.core.nemesis import Nemesis
from tests.simulation.core.network import Network
from tests.simulation.core.plan import Plan
from tests.simulation.core.readers import Readers
from tests.simulation.core.reads import Reads
from tests.simulation.core.schedule import Schedule
from tests.simulation.core.tally import Tally
from tests.simulation.core.trace import Trace

if TYPE_CHECKING:
    from tests.simulation.core.process import Process

COMMANDS_ENOUGH = 300
"""Clients slow down after this many commands, because more of the same finds nothing new."""
NAMES = [*ascii_lowercase, *(first + second for first in ascii_lowercase for second in ascii_lowercase)]


class World:
    """What all parts of a run share. Parts find each other here, and nowhere else."""

    def __init__(self, plan: Plan, *, traced: bool = False) -> None:
        self.plan = plan
        self.schedule = Schedule()
        self.rng = FastRandom(f"world {plan.seed}")
        self.tally = Tally()
        self.trace = Trace(self.schedule) if traced else None
        self.stepped = 0
        self.stalls_allowed = True
        self.clients = Clients(FastRandom(f"clients {plan.seed}"), self.tally)
        self.checker = InvariantChecker(self.clients, self.tally)
        self.copies = Copies(self.tally)
        self.network = Network(self)
        self.cut_off = CutOff(self)
        self.readers = Readers(self, FastRandom(f"readers {plan.seed}"))
        self.reads = Reads(self, FastRandom(f"reads {plan.seed}"))
        self.changes = Changes(self, FastRandom(f"changes {plan.seed}"))
        self.nemesis = Nemesis(self, FastRandom(f"nemesis {plan.seed}"))
        self.notices: list[tuple[int, Process, Notice]] = []
        self.hosts: list[Host] = []
        self._busy = True
        for name in NAMES[: plan.options.expected_size]:
            self.add_host(name, name)

    # ------------------------------------------------------------------------------------------------ hosts

    def add_host(self, name: str, node_id: str) -> Host:
        host = Host(self, name, node_id)
        self.hosts.append(host)
        return host

    def add_twin(self, host: Host) -> Host:
        """Another machine that claims to be the same node; each twin of a node has a disk of its own."""
        number = sum(other.node_id == host.node_id for other in self.hosts)
        return self.add_host(f"{host.node_id}{number}", host.node_id)

    def host_named(self, name: str) -> Host:
        return next(host for host in self.hosts if host.name == name)

    def add_extra(self) -> Host:
        name = NAMES[len({host.node_id for host in self.hosts})]
        return self.add_host(name, name)

    def up(self) -> list[Process]:
        """The processes that run a server: not dead, not without Raft."""
        return [
            host.process for host in self.hosts if host.process and host.process.alive and not host.process.mute
        ]

    def doubles(self, host: Host) -> bool:
        """Whether the node id of this host is in use twice."""
        return sum(other.node_id == host.node_id and not other.stopped for other in self.hosts) > 1

    def dismiss(self, twin: Host) -> None:
        """Of two hosts of one node id, one goes for good; not the one that a cluster counts on."""
        same = [host for host in self.hosts if host.node_id == twin.node_id and not host.stopped]
        if len(same) < 2:
            return
        if any(host.stays for host in same) and sum(self.is_member(host) for host in same) == 1:
            return
        counted_on = self.counted_on()
        leaves = next((host for host in reversed(same) if self.server_of(host) not in counted_on), same[-1])
        leaves.crash(power=False)
        leaves.stopped = True
        for host in same:
            host.start()

    def is_member(self, host: Host) -> bool:
        """Whether the server of this host belongs to a cluster, by its last committed configuration."""
        server = self.server_of(host)
        models = [model for model in self.checker.models.values() if model.configured]
        return any(server in model.configured[-1].configuration.servers for model in models)

    def server_of(self, host: Host) -> ServerId | None:
        return host.process.server if host.process is not None else None

    def bound_to(self, server: ServerId) -> Members | None:
        """The origin of the cluster that this server is bound to by its disk; None while it is FRESH."""
        memory = self.checker.remembered.get(server)
        if memory is None:
            return None
        if memory.hard_state.lock:
            return memory.hard_state.lock
        if memory.chain.last == 0:
            return None
        return next((m for m, model in self.checker.models.items() if model.holds(memory.chain)), None)

    def counted_on(self) -> set[ServerId]:
        """All servers that a cluster may need: those that a configuration or a locked list names."""
        needed: set[ServerId] = set()
        for memory in self.checker.remembered.values():
            if memory.chain.configuration is not None:
                needed |= memory.chain.configuration.servers
            else:
                needed |= set(memory.hard_state.lock or ())
        return needed

    def can_do_without(self, lost: ServerId | None) -> bool:
        """Whether each cluster keeps a quorum of each configuration that may be in force without that disk."""
        present = {host.holds for host in self.hosts if host.holds is not None and not host.stopped} - {lost}
        for model in self.checker.models.values():
            latest = model.configured[-1:]
            memories = [self.checker.remembered[server] for server in present]
            newer = [each for memory in memories if model.holds(memory.chain) for each in memory.configured]
            needed = latest + [each for each in newer if not latest or each.at > latest[0].at]
            if not all(has_quorum(each.configuration, present) for each in needed):
                return False
        return all(has_quorum(configuration, present) for configuration in self._intended())

    def _intended(self) -> list[Configuration]:
        """What leaders change the members to. One that has all answers does not wait any more (MEMBERS-9)."""
        leaderships = [process.raft._state.leadership for process in self.up()]
        changes = [each.change for each in leaderships if each is not None and each.change is not None]
        return [Configuration(ClusterId(b""), change.voters) for change in changes]

    # ------------------------------------------------------------------------------------------------ disks

    def disk_failed(self, process: Process) -> None:
        """Raft is over here (spec PERSIST-4). The process may go on, for its actors, or end with status 74."""
        if self.trace is not None:
            self.trace.note(process, "its disk fails")
        self.tally.add("disk errors")
        process.raft_over()
        if self.rng.random() < 0.5:
            process.mute = True
        else:
            process.host.crash(power=self.rng.random() < 0.5)

    def replace_controller(self, host: Host) -> None:
        """Repairs the disk and starts the process again."""
        host.disk.fails_next = False
        if host.up is None or host.up.mute:
            host.crash(power=False)
            host.start()

    # --------------------------------------------------------------------------------------------- the phases

    def begin(self) -> None:
        if self.plan.extra_first:
            self.add_extra()
        for host in self.hosts:
            self.schedule.after(self.rng.randint(0, self.plan.late_starts), host.start)
        self.nemesis.start()
        self.readers.start()
        self.reads.start()
        self.changes.start()
        self.schedule.after(self.plan.command_every, self._work)

    def _work(self) -> None:
        if not self._busy:
            return
        up = [process for process in self.up() if not process.paused]
        if up:
            process = self.clients.choose(up)
            burst = self.plan.burst_max if process.status.role is Role.LEADER else 1
            for _ in range(self.rng.randint(1, burst)):
                if process.alive and not process.mute:
                    self.clients.propose(process, self.plan.command_bytes_max)
        enough = self.tally["commands committed"] > COMMANDS_ENOUGH
        self.schedule.after(self.rng.randint(1, 2 * self.plan.command_every) * (8 if enough else 1), self._work)

    def pause_faults(self) -> None:
        """Heals all faults until the next ones come."""
        self.nemesis.active = False
        self._repair()

    def heal(self) -> None:
        """All faults end for good, and no client is left."""
        self._busy = self.nemesis.active = self.stalls_allowed = self.readers.active = False
        self.reads.active = self.changes.active = False
        self.network.calm = True
        self._remove_copies()
        if self.plan.minority_lost:
            self._lose_minority()
        self._repair()

    def _repair(self) -> None:
        """Restarts the servers that have their disks, and stops duplicates and unneeded servers."""
        if self.trace is not None:
            self.trace.world("--- heal")
        self.network.heal_all()
        for host in self.hosts:
            host.disk.stalled_until = 0
            if host.up is not None:
                host.up.resume()
            self.replace_controller(host)
        for host in list(self.hosts):
            self.dismiss(host)
        for host in self.hosts[self.plan.options.expected_size :]:
            self.send_away(host)
        for host in self.hosts:
            host.start()

    def _lose_minority(self) -> None:
        """What the others must do without: to them, a server that stays cut off is as good as gone."""
        size = self.plan.options.expected_size
        hosts = [host for host in self.hosts[:size] if not self.plan.change_every or self.is_member(host)]
        for host in self.rng.sample(hosts, max(0, len(hosts) - 1) // 2):
            if self.plan.change_every and not self.can_do_without(host.holds):
                continue
            host.crash(power=False)
            host.stopped = True
            self.tally.fault("lost for good")

    def _remove_copies(self) -> None:
        """The remedy that needs nothing: who runs on an old copy comes back as a new server."""
        for host in self.hosts:
            if self.server_of(host) in self.copies.restored:
                host.crash(power=False)
                host.lose()

    def send_away(self, extra: Host) -> None:
        """A host too many goes for good, unless a cluster counts on it."""
        if not extra.stays and self.server_of(extra) not in self.counted_on():
            extra.crash(power=False)
            extra.stopped = True
