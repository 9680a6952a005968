"""The state of one simulation: hosts, network, clients, faults and the invariant checker."""

from string import ascii_lowercase
from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.notices import Notice
from casty.raft.types import ClusterId, Configuration, Members, ServerId
from tests.simulation.core.barriers import Barriers
from tests.simulation.core.changes import Changes
from tests.simulation.core.clients import Clients
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.counters import Counters
from tests.simulation.core.fast_random import FastRandom
from tests.simulation.core.host import Host
from tests.simulation.core.invariant_checker import InvariantChecker
from tests.simulation.core.isolated_leaders import IsolatedLeaders
from tests.simulation.core.nemesis import Nemesis
from tests.simulation.core.network import Network
from tests.simulation.core.plan import Plan
from tests.simulation.core.reads import Reads
from tests.simulation.core.schedule import Schedule
from tests.simulation.core.stale_disks import StaleDisks
from tests.simulation.core.trace import Trace

if TYPE_CHECKING:
    from tests.simulation.core.process import Process

COMMANDS_ENOUGH = 300
"""The number of committed commands after which clients slow down, because more rarely find new bugs."""
LARGE_COMMANDS = 0.03
"""The share of commands on slow links that may take several election timeouts to arrive."""
NAMES = [*ascii_lowercase, *(first + second for first in ascii_lowercase for second in ascii_lowercase)]


class World:
    """The shared state of one simulation run, through which its components reach each other."""

    def __init__(self, plan: Plan, *, traced: bool = False) -> None:
        self.plan = plan
        self.schedule = Schedule()
        self.rng = FastRandom(f"world {plan.seed}")
        self.counters = Counters()
        self.trace = Trace(self.schedule) if traced else None
        self.stepped = 0
        self.stalls_allowed = True
        self.clients = Clients(FastRandom(f"clients {plan.seed}"), self.counters)
        self.checker = InvariantChecker(self.clients, self.counters)
        self.stale_disks = StaleDisks(self.counters)
        self.network = Network(self)
        self.isolated_leaders = IsolatedLeaders(self)
        self.barriers = Barriers(self, FastRandom(f"readers {plan.seed}"))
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

    def add_duplicate(self, host: Host) -> Host:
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
            host.process
            for host in self.hosts
            if host.process and host.process.alive and not host.process.has_disk_error
        ]

    def has_duplicate(self, host: Host) -> bool:
        """Return whether more than one host in service has this host's node id."""
        return sum(other.node_id == host.node_id and not other.stopped for other in self.hosts) > 1

    def stop_duplicate(self, twin: Host) -> None:
        """Permanently stop one of the hosts that share a node id, preferring one that no cluster needs."""
        same = [host for host in self.hosts if host.node_id == twin.node_id and not host.stopped]
        if len(same) < 2:
            return
        if any(host.stays for host in same) and sum(self.is_member(host) for host in same) == 1:
            return
        needed_servers = self.needed_servers()
        leaves = next((host for host in reversed(same) if self.server_of(host) not in needed_servers), same[-1])
        leaves.crash(power=False)
        leaves.stopped = True
        for host in same:
            host.start()

    def is_member(self, host: Host) -> bool:
        """Return whether the host's server is in the latest committed configuration of any cluster."""
        server = self.server_of(host)
        models = [model for model in self.checker.models.values() if model.configurations]
        return any(server in model.configurations[-1].configuration.servers for model in models)

    def server_of(self, host: Host) -> ServerId | None:
        return host.process.server if host.process is not None else None

    def bound_to(self, server: ServerId) -> Members | None:
        """Return the founding members of the cluster that the server's disk belongs to, or None if
        it is FRESH.
        """
        disk_model = self.checker.disk_models.get(server)
        if disk_model is None:
            return None
        if disk_model.hard_state.lock:
            return disk_model.hard_state.lock
        if disk_model.chain.last == 0:
            return None
        return next((m for m, model in self.checker.models.items() if model.holds(disk_model.chain)), None)

    def needed_servers(self) -> set[ServerId]:
        """Return every server that is named in the durable configuration or locked member list of
        any server.
        """
        needed: set[ServerId] = set()
        for disk_model in self.checker.disk_models.values():
            if disk_model.chain.configuration is not None:
                needed |= disk_model.chain.configuration.servers
            else:
                needed |= set(disk_model.hard_state.lock or ())
        return needed

    def can_do_without(self, lost: ServerId | None) -> bool:
        """Return whether every configuration that is or may come into force keeps a quorum without `lost`."""
        present = {host.holds for host in self.hosts if host.holds is not None and not host.stopped} - {lost}
        for model in self.checker.models.values():
            latest = model.configurations[-1:]
            disk_models = [self.checker.disk_models[server] for server in present]
            newer = [
                each
                for disk_model in disk_models
                if model.holds(disk_model.chain)
                for each in disk_model.configurations
            ]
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
        self.counters.add("disk errors")
        process.stop_raft()
        if self.rng.random() < 0.5:
            process.has_disk_error = True
        else:
            process.host.crash(power=self.rng.random() < 0.5)

    def repair_disk(self, host: Host) -> None:
        """Clear a pending disk error, and restart the host's process if it is down or its disk has failed."""
        host.disk.fails_next = False
        if host.up is None or host.up.has_disk_error:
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
        self.barriers.start()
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
                if process.alive and not process.has_disk_error:
                    self.clients.propose(process, self._command_bytes_max())
        enough = self.counters["commands committed"] > COMMANDS_ENOUGH
        self.schedule.after(self.rng.randint(1, 2 * self.plan.command_every) * (8 if enough else 1), self._work)

    def _command_bytes_max(self) -> int:
        """Draw the size limit of the next command, which on slow links is occasionally large."""
        if self.plan.bandwidth and self.rng.random() < LARGE_COMMANDS:
            return self.plan.large_command_bytes
        return self.plan.command_bytes_max

    def pause_faults(self) -> None:
        """Stop injecting faults and repair the current ones, until the fault injector is started again."""
        self.nemesis.active = False
        self._repair()

    def heal(self) -> None:
        """Stop all faults and workloads permanently, in preparation for the liveness checks."""
        self._busy = self.nemesis.active = self.stalls_allowed = self.barriers.active = False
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
            self.repair_disk(host)
        for host in list(self.hosts):
            self.stop_duplicate(host)
        for host in self.hosts[self.plan.options.expected_size :]:
            self.stop_surplus(host)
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
            self.counters.fault("lost for good")

    def _remove_copies(self) -> None:
        """Wipe every stale disk, as an operator would, so that its node returns as a new server."""
        for host in self.hosts:
            if self.server_of(host) in self.stale_disks.restored:
                host.crash(power=False)
                host.lose()

    def stop_surplus(self, extra: Host) -> None:
        """Permanently stop a surplus host, unless a cluster needs it or it is meant to stay."""
        if not extra.stays and self.server_of(extra) not in self.needed_servers():
            extra.crash(power=False)
            extra.stopped = True
