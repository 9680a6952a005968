"""`World`: the machines in a simulation, their configuration and the ground truth.

Its methods that wait run outside of all event loops. They let virtual time pass, and raise `Broken` as soon as
a guarantee is broken. So an event is plain sequential code.
"""

from __future__ import annotations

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
from casty.testing.history import History
from casty.testing.sim.clock import Clock
from casty.testing.sim.computers import Computers
from casty.testing.sim.faults import RESTART_SECONDS, Faults
from casty.testing.sim.network import Network
from casty.testing.sim.process import Host, Process
from casty.types import Lease, LogPosition
from tests.simulation.apps.accounts import Order
from tests.simulation.apps.books import Books
from tests.simulation.apps.deliveries import Deliveries
from tests.simulation.apps.node import PORT, Node
from tests.simulation.apps.plan import Plan
from tests.simulation.apps.readers import Copy

EPOCH = 1.8e9
"""What a right wall clock shows at the start."""
SYNC_SECONDS = (0.0005, 0.005)
PATIENCE_SECONDS = 40.0
"""How long anything may take without faults: to notice dead connections, dial again, and elect a leader."""
SILENT_SECONDS_MAX = 8.0
"""A connection on which nothing comes for so long has ended before (spec PEER-9)."""
ENDS_MAX = 100
THREADS_MAX = 60
"""One process has more connections or threads only if it never ends some."""


class Broken(Exception):
    """Ends a run. The history has the violation."""


def _has_ended(task: asyncio.Task[Any], process: Process) -> bool:
    return task.done() or process.is_over


class World(Computers[Node]):
    def __init__(self, plan: Plan) -> None:
        network = Network(Clock(), plan.seed, plan.quality)
        self.plan = plan
        self.members = [self._new_host(network, f"10.0.0.{number + 1}") for number in range(plan.size)]
        others = [self._new_host(network, f"10.0.1.{number + 1}") for number in range(plan.clients)]
        self.lights = [self._new_host(network, f"10.0.3.{number + 1}") for number in range(len(plan.lights))]
        for host, rate in zip(self.lights, plan.lights, strict=True):
            host.clock_rate = rate
        self.nodes, self.clients = self.members + others, self.lights + others
        self.spare = self._new_host(network, "10.0.2.1")
        """For the commands of the operator. No fault strikes it."""
        self.intruder = self._new_host(network, "10.0.2.2")
        """For a hostile client."""
        super().__init__(network, self.members + self.clients)
        self.restarts_after = lambda: RESTART_SECONDS
        self.seeds = [f"{host.address}:{PORT}" for host in self.members]
        self.rng = Random(f"{plan.seed} operator")
        self.faults: Faults | None = None
        self.counts: Counter[str] = Counter()
        for pair in combinations(self.members, 2) if plan.has_walls else ():
            source, target = self.rng.sample(pair, 2)
            network.wall(source.address, target.address, refuses=self.rng.random() < 0.5)
        self.clock.after(1.0, self._inspect_processes)

        # The setup. A node reads it when it starts.
        first = frozenset(["callback"] * plan.has_callback)
        self.features: dict[Host, frozenset[str]] = defaultdict(lambda: first)
        self.joiners: list[Host] = []
        self.skips: list[str] = []
        self.store_limits: dict[Host, int] = {}
        if plan.paging is not None:
            self.store_limits = dict.fromkeys(self.members[: plan.paging.members], plan.paging.memory_bytes)
        self.stranger: Host | None = None
        self.kept_down: list[Host] = []
        self.worker_hosts = [self.members[0], self.clients[0]] if "jobs" in plan.work else []

        # What the application does.
        self.is_working = False
        self.used_features = set(first)
        self.hangs_until = 0.0
        """Until then, the apply callback does not return."""
        self.snapshot_seconds = 0.0
        self.loses_answers = False
        self.keyed_orders: list[tuple[str, Order]] = []
        """With their accounts. Any node may repeat them."""
        self.copy: Copy | None = None
        """Any reader of changes may continue it."""
        self.takers: set[Host] = set()
        """Where workers have asked for jobs."""
        self.is_kill_due = False
        """Whether `kill -9` strikes during the next unlucky message."""

        # The excuses for a call that fails.
        self.healthy_since = math.inf
        self.slow_until = 0.0
        """Until then, the callback may be too slow for a timeout, or the disks full."""
        self.forgets_until = 0.0
        """Until then, sessions may end."""
        self.jumps_until = 0.0
        """Until then, the time of the store may jump."""
        self.may_lack_types = False
        self.damaged: Host | None = None
        """The member whose snapshot has a corrupt block."""
        self.is_quiet = False
        """Nothing has happened for a while, so no node has a reason to warn of others."""
        self.unreadable_until = 0.0
        """Until then, the version that can read an account may be missing."""

        # The truth.
        self.history = History()
        """Of the orders to accounts."""
        self.commands = History()
        self.books = Books(self.history)
        self.deliveries = Deliveries(self)
        self.stores = {b"": SortedMap()}
        """In a paged seed, the content of the store at each revision."""
        self.positions: dict[int, tuple[LogPosition, int]] = {}
        """By log index: where each command was applied, and how many commands its ledger had then."""
        self.holders: dict[str, tuple[Node, Lease]] = {}
        """The latest holder of each lease."""
        self.singleton_work: tuple[Node, float] | None = None
        """Where and when the singleton has last worked."""
        self.lost_leases: list[Lease] = []
        """Their holders have outlived the cluster that granted them."""
        self.failures: list[str] = []
        """The errors that have ended nodes."""
        self.has_set_aside = False
        """Whether a log has named a hostile message that has ended processes."""

    @property
    def commit_seconds(self) -> float:
        """The longest time of one commit without faults."""
        return 2 * self.plan.latency[1] + SYNC_SECONDS[1]

    def _new_host(self, network: Network, address: str) -> Host:
        host = Host(network.clock, network, address, self.plan.seed, SYNC_SECONDS)
        host.wall_clock_offset = EPOCH
        return host

    # ------------------------------------------------------------------------------------------------- programs

    def name_of(self, host: Host) -> str:
        _, _, kind, number = host.address.split(".")
        return "test" if host is self.stranger else f"{'ncol'[int(kind)]}{number}"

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
        has_excuse = program.may_fail or program.host.disk.has_failed or self.may_lack_types
        if not isinstance(error, StorageError) or isinstance(error, UnusableStorageError) or not has_excuse:
            self.violate("a node ends only for a reason", f"{program.name}: {error!r}")

    def _require_nothing_left(self, node: Node) -> None:
        process = node.process
        left = [str(task.get_coro()) for task in process.loop.tasks()]
        left += [f"a connection with {end.there}" for end in node.host.interface.ends]
        left += [f"port {port}" for port in node.host.interface.listening]
        left += [f"thread {thread.name}" for thread in process.threads.all]
        if process.files.open_files:
            left.append(f"{process.files.open_files} open files")
        if left:
            self.violate("nothing is left behind", f"{node.name} leaves {', '.join(left)}")

    def _inspect_processes(self) -> None:
        nodes = {host.address for host in self.nodes}
        for host, node in self.programs.items():
            ends = [end for end in host.interface.ends if end.there.host != self.intruder.address]
            threads = node.process.threads.all
            if len(ends) > ENDS_MAX or len(threads) > THREADS_MAX:
                self.violate("a process stays small", f"{node.name}: {len(ends)} ends, {len(threads)} threads")
            for end in ends:
                silent = self.clock.now - end.heard_at - node.process.paused_since(end.heard_at)
                if silent > SILENT_SECONDS_MAX and {host.address, end.there.host} <= nodes:
                    self.violate("silent connections end", f"{node.name} to {end.there}: {silent:.1f} s")
        self.clock.after(1.0, self._inspect_processes)

    def start(self, host: Host) -> None:
        if host not in self.kept_down and host in (*self.hosts, self.stranger):
            super().start(host)

    def take_down(self, hosts: Iterable[Host]) -> None:
        """Kills the programs there. They do not start again before `bring_up`."""
        for host in hosts:
            self.kept_down.append(host)
            if host.process is not None:
                self.kill(host, power=self.rng.random() < 0.5)

    def bring_up(self) -> None:
        hosts, self.kept_down = self.kept_down, []
        for host in hosts:
            self.start(host)

    def restart(self, host: Host) -> None:
        """Shuts the node down in order, if it runs. It starts again by itself."""
        if (node := self.programs.get(host)) is not None:
            node.leave()
            self.until("a shutdown ends", lambda: node.process.is_over, node.name)

    def roll_out(self, features: frozenset[str], hosts: list[Host]) -> None:
        """Gives a version to one node after the other."""
        for host in self.rng.sample(hosts, len(hosts)):
            self.features[host] = features
            self.restart(host)
            self.wait(self.rng.uniform(0.5, 1.5))

    def running(self, hosts: Iterable[Host]) -> list[Node]:
        """The nodes there that have started."""
        nodes = (self.programs.get(host) for host in hosts)
        return [node for node in nodes if node is not None and (node.system or node.client)]

    def end_faults(self) -> None:
        if self.faults is not None:
            self.faults.stop()
            self.faults = None

    # ----------------------------------------------------------------------------------------------------- time

    @property
    def violation(self) -> str | None:
        return self.history.violation or self.commands.violation

    def violate(self, guarantee: str, evidence: str) -> None:
        self.history.violate(guarantee, evidence)

    def fail(self, guarantee: str, evidence: str) -> NoReturn:
        self.violate(guarantee, evidence)
        raise Broken

    def wait(self, seconds: float, condition: Callable[[], object] = lambda: False) -> bool:
        """Lets time pass, at most until the condition holds. Returns whether it does."""
        is_early = self.clock.run(self.clock.now + seconds, lambda: bool(self.violation or condition()))
        if self.violation:
            raise Broken
        return is_early

    def until(self, guarantee: str, condition: Callable[[], object], evidence: object) -> None:
        """Waits for what must happen."""
        if not self.wait(PATIENCE_SECONDS, condition):
            self.fail(guarantee, f"not within {PATIENCE_SECONDS:g} s: {evidence}")

    def attempt(self, host: Host, job: Callable[[Node], Coroutine[Any, Any, object]]) -> str | None:
        """Runs a job on a node. Returns why it has failed, or None."""
        for node in self.running([host]):
            task = node.do(job(node))
            has_ended = partial(_has_ended, task, node.process)
            if self.faults is not None and not self.wait(PATIENCE_SECONDS, has_ended):
                self.end_faults()  # one pause may have followed the other
            self.until("calls end", has_ended, task.get_name())
            if task.done() and not task.cancelled():
                return repr(error) if (error := task.exception()) else None
        return "the node does not run"

    def insist(self, guarantee: str, host: Host, job: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
        """Repeats a job on a node until it succeeds, as it must."""
        deadline = self.clock.now + PATIENCE_SECONDS
        while (failure := self.attempt(host, job)) is not None:
            if self.clock.now > deadline:
                self.fail(guarantee, f"not within {PATIENCE_SECONDS:g} s on {self.name_of(host)}: {failure}")
            self.wait(0.25)

    def on_leader(self, guarantee: str, job: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
        """Like `insist`, on the member that leads at each attempt."""
        deadline = self.clock.now + PATIENCE_SECONDS
        while (failure := self.attempt(self.leader or self.members[0], job)) is not None:
            if self.clock.now > deadline:
                self.fail(guarantee, f"not within {PATIENCE_SECONDS:g} s: {failure}")
            self.wait(0.25)

    def run_offline[T](self, host: Host, job: Callable[[], Awaitable[T]]) -> T:
        """Runs a program of the operator on a computer without a node. Raises what the job raises."""

        async def main(process: Process) -> T:
            return await job()

        process = host.start(main)
        try:
            self.until("a command of casty ends", lambda: process.main and process.main.done(), job)
            assert process.main is not None
            result: T = process.main.result()
            return result
        finally:
            host.leave()

    def operate[T](self, command: Callable[[DistributedActorSystem], Awaitable[T]]) -> T | None:
        """Runs a command as `casty` does, on a node of its own. Returns None if it fails."""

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
            self.note(f"the command of the operator has failed: {error!r}")
            return None

    # ----------------------------------------------------------------------------- what the application reports

    @property
    def last_command(self) -> int:
        """The index of the last command that any ledger has applied."""
        return next(reversed(self.positions), 0)

    def note_applied(self, node: Node, number: int, at: LogPosition, count: int) -> None:
        """A ledger has applied a command, and now has `count` of them."""
        call = self.commands.calls[number]
        self.commands.apply(call, at.index, node.name)
        if (first := self.positions.setdefault(at.index, (at, count))) != (at, count):
            self.violate("members have equal states", f"{node.name} has {at, count}, and another one {first}")

    def go_back(self, index: int, revision: bytes) -> None:
        """All members have ended. A new cluster begins with the commands up to this index, and the batches up
        to this stamp."""
        self.commands.go_back(index)
        self.books.go_back(revision)
        self.positions = {at: position for at, position in self.positions.items() if at <= index}
        self.forgets_until = math.inf
        self.lost_leases += [lease for _, lease in self.holders.values() if lease.token > self.books.last_token]

    def note_holder(self, node: Node, lease: Lease) -> None:
        """A node has got a lease."""
        self.counts["leases granted"] += 1
        if lease.name in self.holders:
            other, before = self.holders[lease.name]
            evidence = f"{node.name} has got {lease}; {other.name} had {before}"
            if before.is_held and not other.process.is_over and before not in self.lost_leases:
                self.violate("a lease has one holder", evidence)
            if lease.token <= before.token:
                self.violate("tokens rise", evidence)
        self.holders[lease.name] = node, lease

    def note_work(self, node: Node, lease: Lease) -> None:
        """A child of the singleton works. After a pause it may do so before it notices its successor."""
        other, latest = self.holders.get(lease.name, (node, lease))
        if latest is lease:
            self.singleton_work = node, self.clock.now
        elif not node.process.paused_since(self.clock.now - 1.0):
            self.violate("one singleton runs", f"a child works on {node.name}, and {other.name} has {latest}")

    @property
    def workers(self) -> list[str]:
        """The names of the actors in the group that run."""
        return sorted(name for node in self.programs.values() for name in node.workers)
