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
"""The number of committed commands after which clients slow down, because more rarely find new bugs."""
NAMES = [*ascii_lowercase, *(first + second for first in ascii_lowercase for second in ascii_lowercase)]


class World:
    """The shared state of one simulation run, through which its components reach each other."""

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
        """Add a host that has the same node id as `host`, but its own empty disk."""
        number = sum(other.node_id == host.node_id for other in self.hosts)
        return self.add_host(f"{host.node_id}{number}", host.node_id)

    def host_named(self, name: str) -> Host:
        return next(host for host in self.hosts if host.name == name)

    def add_extra(self) -> Host:
        name = NAMES[len({host.node_id for host in self.hosts})]
        return self.add_host(name, name)

    def up(self) -> list[Process]:
        """Return the processes that are alive and whose disk has not failed, including paused ones."""
        return [
            host.process for host in self.hosts if host.process and host.process.alive and not host.process.mute
        ]

    def doubles(self, host: Host) -> bool:
        """Return whether more than one host in service has this host's node id."""
        return sum(other.node_id == host.node_id and not other.stopped for other in self.hosts) > 1

    def dismiss(self, twin: Host) -> None:
        """Permanently stop one of the hosts that share a node id, preferring one that no cluster needs."""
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
        """Return whether the host's server is in the latest committed configuration of any cluster."""
        server = self.server_of(host)
        models = [model for model in self.checker.models.values() if model.configured]
        return any(server in model.configured[-1].configuration.servers for model in models)

    def server_of(self, host: Host) -> ServerId | None:
        return host.process.server if host.process is not None else None

    def bound_to(self, server: ServerId) -> Members | None:
        """Return the founding members of the cluster that the server's disk belongs to, or None if
        it is FRESH.
        """
        memory = self.checker.remembered.get(server)
        if memory is None:
            return None
        if memory.hard_state.lock:
            return memory.hard_state.lock
        if memory.chain.last == 0:
            return None
        return next((m for m, model in self.checker.models.items() if model.holds(memory.chain)), None)

    def counted_on(self) -> set[ServerId]:
        """Return every server that is named in the durable configuration or locked member list of
        any server.
        """
        needed: set[ServerId] = set()
        for memory in self.checker.remembered.values():
            if memory.chain.configuration is not None:
                needed |= memory.chain.configuration.servers
            else:
                needed |= set(memory.hard_state.lock or ())
        return needed

    def can_do_without(self, lost: ServerId | None) -> bool:
        """Return whether every configuration that is or may come into force keeps a quorum without `lost`."""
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
        """Return the target configurations of the membership changes in progress.

        A leader that has already heard from the new voters proceeds without checking them again (MEMBERS-9).
        """
        leaderships = [process.raft._state.leadership for process in self.up()]
        changes = [each.change for each in leaderships if each is not None and each.change is not None]
        return [Configuration(ClusterId(b""), change.voters) for change in changes]

    # ------------------------------------------------------------------------------------------------ disks

    def disk_failed(self, process: Process) -> None:
        """Stop Raft after a disk error, and either keep the process running or crash it (PERSIST-4)."""
        if self.trace is not None:
            self.trace.note(process, "its disk fails")
        self.tally.add("disk errors")
        process.raft_over()
        if self.rng.random() < 0.5:
            process.mute = True
        else:
            process.host.crash(power=self.rng.random() < 0.5)

    def replace_controller(self, host: Host) -> None:
        """Clear a pending disk error, and restart the host's process if it is down or its disk has failed."""
        host.disk.fails_next = False
        if host.up is None or host.up.mute:
            host.crash(power=False)
            host.start()

    # --------------------------------------------------------------------------------------------- the phases

    def begin(self) -> None:
        """Schedule the start of all hosts, workloads and faults."""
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
        """Stop injecting faults and repair the current ones, until the fault injector is started again."""
        self.nemesis.active = False
        self._repair()

    def heal(self) -> None:
        """Stop all faults and workloads permanently, in preparation for the liveness checks."""
        self._busy = self.nemesis.active = self.stalls_allowed = self.readers.active = False
        self.reads.active = self.changes.active = False
        self.network.calm = True
        self._remove_copies()
        if self.plan.minority_lost:
            self._lose_minority()
        self._repair()

    def _repair(self) -> None:
        """Heal the network and disks, restart crashed servers, and stop duplicate and surplus hosts."""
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
        """Permanently stop a minority of the servers, which the rest of the cluster must tolerate."""
        size = self.plan.options.expected_size
        hosts = [host for host in self.hosts[:size] if not self.plan.change_every or self.is_member(host)]
        for host in self.rng.sample(hosts, max(0, len(hosts) - 1) // 2):
            if self.plan.change_every and not self.can_do_without(host.holds):
                continue
            host.crash(power=False)
            host.stopped = True
            self.tally.fault("lost for good")

    def _remove_copies(self) -> None:
        """Wipe every stale disk, as an operator would, so that its node returns as a new server."""
        for host in self.hosts:
            if self.server_of(host) in self.copies.restored:
                host.crash(power=False)
                host.lose()

    def send_away(self, extra: Host) -> None:
        """Permanently stop a surplus host, unless a cluster needs it or it is meant to stay."""
        if not extra.stays and self.server_of(extra) not in self.counted_on():
            extra.crash(power=False)
            extra.stopped = True
