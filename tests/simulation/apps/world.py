"""The machines in a simulation, their configuration and the ground truth.

The methods of `World` that wait run outside any event loop. They advance virtual time and raise
`ViolationError` as soon as a guarantee is violated, so an event is plain sequential code.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from itertools import combinations
from random import Random
from typing import Any, NoReturn

from casty import CastyError, DistributedActorSystem, StorageError, UnusableStorageError
from casty.base.sorted_map import SortedMap
from casty.testing.history import Call, History
from casty.testing.sim.clock import Clock
from casty.testing.sim.computers import Computers
from casty.testing.sim.faults import RESTART_SECONDS, Faults
from casty.testing.sim.network import Network
from casty.testing.sim.process import Host, Process
from casty.types import Lease, LogPosition
from tests.simulation.apps.accounts import Order
from tests.simulation.apps.archive_model import ArchiveModel
from tests.simulation.apps.bank_model import BankModel
from tests.simulation.apps.deliveries import Deliveries
from tests.simulation.apps.feed_readers import FeedCopy
from tests.simulation.apps.node import PORT, Node
from tests.simulation.apps.plan import Plan
from tests.simulation.apps.rooms import Rooms

EPOCH = 1.8e9
"""The Unix time that a correct wall clock shows when the simulation starts."""
SYNC_SECONDS = (0.0005, 0.005)
LIVENESS_SECONDS = 40.0
"""The longest that any step may take without faults, including reconnection and an election."""
SILENT_SECONDS_MAX = 8.0
"""The time within which a node must close a connection on which nothing arrives (spec PEER-9)."""
CONNECTIONS_MAX = 100
THREADS_MAX = 60
"""A process with more threads than this, or more connections than `CONNECTIONS_MAX`, is leaking them."""


class ViolationError(Exception):
    """The exception that aborts a simulation. `World.violation` describes the violated guarantee."""


def _has_ended(task: asyncio.Task[Any], process: Process) -> bool:
    return task.done() or process.is_over


class World(Computers[Node]):
    """The simulated machines, with the means to control them and the models that check them."""

    def __init__(self, plan: Plan) -> None:
        network = Network(Clock(), plan.seed, plan.quality)
        self.plan = plan
        self.epoch = EPOCH
        """The difference between the true Unix time and the simulation's clock."""
        self.members = [self._new_host(network, f"10.0.0.{number + 1}") for number in range(plan.size)]
        others = [self._new_host(network, f"10.0.1.{number + 1}") for number in range(plan.clients)]
        self.light_clients = [
            self._new_host(network, f"10.0.3.{number + 1}") for number in range(len(plan.light_clients))
        ]
        for host, rate in zip(self.light_clients, plan.light_clients, strict=True):
            host.clock_rate = rate
        self.nodes = self.members + others
        self.clients = self.light_clients + others
        self.spare = self._new_host(network, "10.0.2.1")
        """The machine for operator commands and temporary clients, which faults never affect."""
        self.intruder = self._new_host(network, "10.0.2.2")
        """The machine for a hostile client."""
        self.copied_hosts: list[Host] = []
        """The machines that run copies of the members' data directories, which faults never affect."""
        super().__init__(network, self.members + self.clients)
        self.restarts_after = lambda: RESTART_SECONDS
        self.seeds = [f"{host.address}:{PORT}" for host in self.members]
        self.rng = Random(f"{plan.seed} operator")
        self.faults: Faults | None = None
        self.counts: Counter[str] = Counter()
        for pair in combinations(self.members, 2) if plan.has_firewalls else ():
            source, target = self.rng.sample(pair, 2)
            network.wall(source.address, target.address, refuses=self.rng.random() < 0.5)
        self.clock.after(1.0, self._check_processes)

        # Configuration that a node reads when it starts.
        first = frozenset(["callback"] * plan.has_callback)
        self.features: dict[Host, frozenset[str]] = defaultdict(lambda: first)
        self.joiners: list[Host] = []
        self.skips: list[str] = []
        self.store_limits: dict[Host, int] = {}
        if plan.paging is not None:
            self.store_limits = dict.fromkeys(self.members[: plan.paging.members], plan.paging.memory_bytes)
        self.foreign_host: Host | None = None
        self.kept_down: list[Host] = []
        self.worker_hosts = [self.members[0], self.clients[0]] if "jobs" in plan.work else []

        # What the application does.
        self.is_working = False
        self.used_features = set(first)
        self.hangs_until = 0.0
        """The time until which the apply callback blocks."""
        self.snapshot_seconds = 0.0
        self.drops_responses = False
        self.may_break_indexes = True
        """Whether the workload may make repairs, which can stop the build of an index."""
        self.keyed_orders: list[tuple[str, Order]] = []
        """The orders with idempotency keys, and their accounts. Any node may retry them."""
        self.feed_copy: FeedCopy | None = None
        """The copy of the accounts that all change feed consumers share."""
        self.polling_hosts: set[Host] = set()
        """The hosts whose workers have requested jobs."""
        self.is_kill_due = False
        """Whether to kill the process that handles the next "be unlucky" message."""

        # Conditions under which calls may fail.
        self.healthy_since = math.inf
        self.slow_until = 0.0
        """The time until which slow callbacks or full disks may make calls time out."""
        self.loses_sessions_until = 0.0
        """The time until which sessions may be lost."""
        self.jumps_until = 0.0
        """The time until which the store's clock may jump."""
        self.may_lack_types = False
        self.damaged: Host | None = None
        """The member whose snapshot has a corrupt block."""
        self.is_quiet = False
        """Whether the cluster is idle, so that any warning about a peer is a violation."""
        self.unreadable_until = 0.0
        """The time until which the leader's version may be unable to read an account or an article."""

        # The ground truth.
        self.history = History()
        """The history of the orders sent to accounts."""
        self.commands = History()
        self.committed_calls: list[Call] = []
        """The forwarded calls that failed with the assurance that their commands are committed."""
        self.bank = BankModel(self.history)
        self.deliveries = Deliveries(self)
        self.rooms = Rooms(self)
        self.archive = ArchiveModel(self)
        self.rooms.hosts += [self.nodes[position] for position in plan.room_hosts]
        self.stores = {b"": SortedMap()}
        """In a paged seed, the content of the store at each revision."""
        self.positions: dict[int, tuple[LogPosition, int]] = {}
        """For each command's log index, its position and the length of the ledger after applying it."""
        self.holders: dict[str, tuple[Node, Lease]] = {}
        """The latest holder of each lease."""
        self.singleton_work: tuple[Node, float] | None = None
        """The node on which the singleton last did work, and the time."""
        self.lost_leases: list[Lease] = []
        """The leases whose grant a restore has undone, and which may therefore have a second holder."""
        self.failures: list[str] = []
        """The messages of the errors that have stopped nodes."""
        self.has_quarantined = False
        """Whether a node has logged that it quarantined a poison message."""

    @property
    def commit_seconds(self) -> float:
        """The longest time that one commit takes without faults."""
        return 2 * self.plan.latency[1] + SYNC_SECONDS[1]

    def _new_host(self, network: Network, address: str) -> Host:
        host = Host(network.clock, network, address, self.plan.seed, SYNC_SECONDS)
        host.wall_clock_offset = self.epoch
        return host

    def add_copied_host(self) -> Host:
        host = self._new_host(self.network, f"10.0.4.{len(self.copied_hosts) + 1}")
        self.copied_hosts.append(host)
        return host

    # ------------------------------------------------------------------------------------------------- programs

    def name_of(self, host: Host) -> str:
        _, _, kind, number = host.address.split(".")
        return "test" if host is self.foreign_host else f"{'ncolk'[int(kind)]}{number}"

    def new_program(self, process: Process) -> Node:
        process.loop.set_exception_handler(
            lambda loop, error: self.violate("no error reaches the loop", f"{process.host.address}: {error}")
        )
        return Node(self, process)

    def inspect_end(self, program: Node, error: BaseException | None) -> None:
        self._require_nothing_left(program)
        if error is None:
            return
        self.failures.append(str(error))
        if program.host is self.damaged and isinstance(error, StorageError):
            return
        is_expected = program.may_fail or program.host.disk.has_failed or self.may_lack_types
        if not isinstance(error, StorageError) or isinstance(error, UnusableStorageError) or not is_expected:
            self.violate("a node stops only for a known reason", f"{program.name}: {error!r}")

    def _require_nothing_left(self, node: Node) -> None:
        process = node.process
        left = [str(task.get_coro()) for task in process.loop.tasks()]
        left += [f"a connection with {end.there}" for end in node.host.interface.ends]
        left += [f"port {port}" for port in node.host.interface.listening]
        waiting = self.archive.storage.waiting  # a request to the bucket cannot be interrupted
        left += [f"thread {thread.name}" for thread in process.threads.all if thread not in waiting]
        if process.files.open_files:
            left.append(f"{process.files.open_files} open files")
        if left:
            self.violate("a stopped node leaks nothing", f"{node.name} leaves {', '.join(left)}")

    def _check_processes(self) -> None:
        nodes = {host.address for host in self.nodes}
        for host, node in self.programs.items():
            ends = [end for end in host.interface.ends if end.there.host != self.intruder.address]
            threads = node.process.threads.all
            if len(ends) > CONNECTIONS_MAX or len(threads) > THREADS_MAX:
                self.violate(
                    "a process uses bounded resources",
                    f"{node.name}: {len(ends)} sockets, {len(threads)} threads",
                )
            for end in ends:
                silent = self.clock.now - end.heard_at - node.process.paused_since(end.heard_at)
                if silent > SILENT_SECONDS_MAX and {host.address, end.there.host} <= nodes:
                    self.violate("silent connections are closed", f"{node.name} to {end.there}: {silent:.1f} s")
        self.clock.after(1.0, self._check_processes)

    def start(self, host: Host) -> None:
        if host not in self.kept_down and host in (*self.hosts, self.foreign_host):
            super().start(host)

    def kill(self, host: Host, *, power: bool) -> None:
        if (node := self.programs.get(host)) is not None:
            self.rooms.record_crash(node)
        super().kill(host, power=power)

    def take_down(self, hosts: Iterable[Host]) -> None:
        """Kill the processes on `hosts`, and keep them down until `bring_up` is called."""
        for host in hosts:
            self.kept_down.append(host)
            if host.process is not None:
                self.kill(host, power=self.rng.random() < 0.5)

    def bring_up(self) -> None:
        hosts = self.kept_down
        self.kept_down = []
        for host in hosts:
            self.start(host)

    def restart(self, host: Host) -> None:
        """Shut down the host's node gracefully, if it is running. The supervisor then starts it again."""
        if (node := self.programs.get(host)) is not None:
            node.leave()
            self.wait_until("a shutdown finishes", lambda: node.process.is_over, node.name)

    def roll_out(self, features: frozenset[str], hosts: list[Host]) -> None:
        """Deploy the version with `features` to `hosts` in a rolling upgrade."""
        for host in self.rng.sample(hosts, len(hosts)):
            self.features[host] = features
            self.restart(host)
            self.wait(self.rng.uniform(0.5, 1.5))

    def running(self, hosts: Iterable[Host]) -> list[Node]:
        """Return the nodes on `hosts` that have finished starting."""
        nodes = (self.programs.get(host) for host in hosts)
        return [node for node in nodes if node is not None and (node.system or node.client)]

    def stop_faults(self) -> None:
        if self.faults is not None:
            self.faults.stop()
            self.faults = None

    # ----------------------------------------------------------------------------------------------------- time

    @property
    def true_time(self) -> float:
        """The Unix time that a correct wall clock shows."""
        return self.clock.now + self.epoch

    def skip_time(self, seconds: float) -> None:
        """Move the true time and every wall clock forward, without simulating the time in between."""
        self.epoch += seconds
        for host in (*self.hosts, *self.copied_hosts, self.spare):
            host.wall_clock_offset += seconds
        self.note(f"{seconds:.0f} s pass")

    @property
    def violation(self) -> str | None:
        return self.history.violation or self.commands.violation

    def violate(self, guarantee: str, evidence: str) -> None:
        """Record a violation, which the next wait raises. Code inside a simulated process uses this."""
        self.history.violate(guarantee, evidence)

    def fail(self, guarantee: str, evidence: str) -> NoReturn:
        """Record a violation and abort the simulation immediately."""
        self.violate(guarantee, evidence)
        raise ViolationError

    def wait(self, seconds: float, condition: Callable[[], object] = lambda: False) -> bool:
        """Advance time by `seconds` or until `condition` holds, and return whether it holds."""
        is_early = self.clock.run(self.clock.now + seconds, lambda: bool(self.violation or condition()))
        if self.violation:
            raise ViolationError
        return is_early

    def wait_until(self, guarantee: str, condition: Callable[[], object], evidence: object) -> None:
        """Wait until `condition` holds. Exceeding `LIVENESS_SECONDS` violates `guarantee`."""
        if not self.wait(LIVENESS_SECONDS, condition):
            self.fail(guarantee, f"not within {LIVENESS_SECONDS:g} s: {evidence}")

    def try_on(self, host: Host, job: Callable[[Node], Coroutine[Any, Any, object]]) -> str | None:
        """Run `job` once on the host's node. Return None on success, or a description of the failure."""
        for node in self.running([host]):
            if node.told_to_leave.done():
                break  # the node has canceled its tasks, and would leave this one behind
            task = node.start_task(job(node))
            has_ended = partial(_has_ended, task, node.process)
            if self.faults is not None and not self.wait(LIVENESS_SECONDS, has_ended):
                self.stop_faults()  # consecutive pauses may have kept the process frozen
            self.wait_until("calls finish", has_ended, task.get_name())
            if task.done() and not task.cancelled():
                return repr(error) if (error := task.exception()) else None
        return "the node is not running"

    def retry_on(self, guarantee: str, host: Host, job: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
        """Retry `job` on the host's node until it succeeds. Exceeding `LIVENESS_SECONDS` violates
        `guarantee`.
        """
        deadline = self.clock.now + LIVENESS_SECONDS
        while (failure := self.try_on(host, job)) is not None:
            if self.clock.now > deadline:
                self.fail(guarantee, f"not within {LIVENESS_SECONDS:g} s on {self.name_of(host)}: {failure}")
            self.wait(0.25)

    def retry_on_leader(self, guarantee: str, job: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
        """Retry `job` on the current leader until it succeeds, like `retry_on`."""
        deadline = self.clock.now + LIVENESS_SECONDS
        while (failure := self.try_on(self.leader or self.members[0], job)) is not None:
            if self.clock.now > deadline:
                self.fail(guarantee, f"not within {LIVENESS_SECONDS:g} s: {failure}")
            self.wait(0.25)

    def run_offline[T](self, host: Host, job: Callable[[], Awaitable[T]]) -> T:
        """Run `job` in a new process on a host that has no running node, and return or raise its outcome."""

        async def main(process: Process) -> T:
            return await job()

        process = host.start(main)
        try:
            self.wait_until("an operator command finishes", lambda: process.main and process.main.done(), job)
            assert process.main is not None
            result: T = process.main.result()
            return result
        finally:
            host.leave()

    def run_admin_command[T](self, command: Callable[[DistributedActorSystem], Awaitable[T]]) -> T | None:
        """Run `command` on a temporary non-member node, as the `casty` program does. Return None on failure."""

        async def job() -> T:
            name = f"operator-{self.spare.boots}"
            async with DistributedActorSystem(
                self.spare.address, 0, self.seeds, node_id=name, advertise="127.0.0.1:1", member=False
            ) as system:
                await asyncio.sleep(0.3)  # until the seeds are connected
                return await command(system)

        try:
            return self.run_offline(self.spare, job)
        except CastyError as error:
            self.note(f"the operator command failed: {error!r}")
            return None

    # ----------------------------------------------------------------------------- what the application reports

    @property
    def last_command(self) -> int:
        """The index of the last command that any ledger has applied."""
        return next(reversed(self.positions), 0)

    def record_applied(self, node: Node, number: int, at: LogPosition, count: int) -> None:
        """Record that a node applied a command and now has `count` of them, and check that members agree."""
        call = self.commands.calls[number]
        self.commands.apply(call, at.index, node.name)
        if (first := self.positions.setdefault(at.index, (at, count))) != (at, count):
            self.violate("members have equal states", f"{node.name} has {at, count}, and another one {first}")

    def go_back(self, index: int, revision: bytes) -> None:
        """Rewind the models for a new cluster with the commands up to `index` and batches up to `revision`."""
        self.commands.go_back(index)
        self.committed_calls.clear()
        self.bank.go_back(revision)
        self.positions = {at: position for at, position in self.positions.items() if at <= index}
        self.loses_sessions_until = math.inf
        self.lost_leases += [lease for _, lease in self.holders.values() if lease.token > self.bank.last_token]
        self.rooms.record_restore(
            self.bank.last_token, self.plan.room_lease_seconds, restarts_tokens=not self.plan.has_disks
        )

    def record_holder(self, node: Node, lease: Lease) -> None:
        """Record that a node acquired a lease, and check mutual exclusion and the fencing token."""
        self.counts["leases granted"] += 1
        if lease.name in self.holders:
            other, before = self.holders[lease.name]
            evidence = f"{node.name} got {lease}; {other.name} had {before}"
            if before.is_held and not other.process.is_over and before not in self.lost_leases:
                self.violate("a lease has one holder", evidence)
            if lease.token <= before.token:
                self.violate("fencing tokens increase", evidence)
        self.holders[lease.name] = node, lease

    def record_work(self, node: Node, lease: Lease) -> None:
        """Record work by the singleton's child. Only a process that was just paused may use an old lease."""
        other, latest = self.holders.get(lease.name, (node, lease))
        if latest is lease:
            self.singleton_work = node, self.clock.now
        elif not node.process.paused_since(self.clock.now - 1.0):
            self.violate("one singleton runs", f"a child works on {node.name}, and {other.name} has {latest}")

    @property
    def workers(self) -> list[str]:
        """The sorted names of the running `Worker` actors."""
        return sorted(name for node in self.programs.values() for name in node.workers)
