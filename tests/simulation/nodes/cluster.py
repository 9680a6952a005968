"""Starts and kills the programs of one run, and checks that they end cleanly and leak nothing."""

from __future__ import annotations

import logging
from itertools import combinations
from random import Random

from casty import UnusableStorageError
from casty.testing.sim.clock import Clock
from casty.testing.sim.computers import Computers, TraceHandler
from casty.testing.sim.network import Network
from casty.testing.sim.process import Host, Process
from tests.simulation.nodes.history import History
from tests.simulation.nodes.member import Member
from tests.simulation.nodes.plan import Plan

ENDS_MAX, TASKS_MAX, THREADS_MAX = 100, 300, 60
"""What one process may have open at a time. It has so much only if something is never given back."""

SILENT_SECONDS_MAX = 8.0
"""A connection on which nothing comes for so long has ended before (spec PEER-9)."""


class Cluster(Computers[Member]):
    def __init__(self, plan: Plan) -> None:
        clock = Clock()
        network = Network(clock, plan.seed, plan.quality)
        addresses = [f"10.0.0.{number + 1}" for number in range(plan.size + plan.guests)]
        super().__init__(
            network, [Host(clock, network, each, plan.seed, plan.sync_seconds) for each in addresses]
        )
        self.plan = plan
        self.history = History()
        self._build_walls(addresses)
        self.has_users = True
        """Whether the programs that start have users."""
        self.has_changes = plan.change_every > 0
        """Whether their users change the members."""
        self.is_well = False
        """Nothing is wrong, and all nodes have noticed: none has a reason to warn."""

    def _build_walls(self, addresses: list[str]) -> None:
        rng = Random(f"{self.plan.seed} walls")
        for pair in combinations(addresses, 2):
            if rng.random() < self.plan.walls:
                self.network.wall(*rng.sample(pair, 2), refuses=rng.random() < 0.5)
                self.history.counts["pairs of which one can dial"] += 1

    def new_program(self, process: Process) -> Member:
        host, addresses = process.host, [each.address for each in self.hosts]
        is_guest = self.hosts.index(host) >= self.plan.size
        # Who cannot dial the first computer must be able to dial others.
        knows_all = host.boots > 1 or self.plan.walls
        seeds = addresses if knows_all else [*addresses[:1], host.address]
        process.loop.set_exception_handler(
            lambda loop, error: self.history.violate("no error reaches the loop", f"{host.address}: {error}")
        )
        member = Member(self.plan, self.history, process, seeds, guest=is_guest)
        member.works, member.changes_members = self.has_users, self.has_changes
        return member

    def inspect_end(self, program: Member, error: BaseException | None) -> None:
        """It has ended as it was told to, or of a failure that must be its disk's."""
        if error is not None:
            self.history.violate("a program ends as it should", f"{program.name}: {error!r}")
        if program.failure is not None:
            self.history.counts["failed disks"] += 1
            if not program.process.host.disk.has_failed or isinstance(program.failure, UnusableStorageError):
                self.history.violate("only disks fail", f"{program.name}: {program.failure!r}")
        self._require_nothing_left(program.name, program.process)

    def _require_nothing_left(self, who: str, process: Process) -> None:
        left = [task.get_name() + str(task.get_coro()) for task in process.loop.tasks()]
        left += [f"a connection with {end.there}" for end in process.host.interface.ends]
        left += [f"port {port}" for port in process.host.interface.listening]
        left += [f"thread {thread.name}" for thread in process.threads.all]
        left += [f"{process.files.open_files} open files"] if process.files.open_files else []
        if left:
            self.history.violate("nothing is left behind", f"{who} leaves {', '.join(left)}")

    def inspect(self) -> None:
        """What must hold at any time, looked at now and then."""
        self.history.look()
        for host in self.hosts:
            process = host.process
            if process is None:
                continue
            counts = len(host.interface.ends), len(process.loop.tasks()), len(process.threads.all)
            if any(
                count > most for count, most in zip(counts, (ENDS_MAX, TASKS_MAX, THREADS_MAX), strict=True)
            ):
                text = f"{host.address} has {counts} connections, tasks and threads"
                self.history.violate("a process stays small", text)
            for end in host.interface.ends:
                silent = self.clock.now - end.heard_at - process.paused_since(end.heard_at)
                if silent > SILENT_SECONDS_MAX:
                    text = f"{host.address} has heard nothing from {end.there} for {silent:.1f} s"
                    self.history.violate("silent connections end", text)


class Listener(TraceHandler):
    """Hears what the nodes log: some lines are violations."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._cluster = cluster

    def inspect(self, record: logging.LogRecord, host: Host) -> None:
        text = record.getMessage()
        if record.levelno >= logging.ERROR and not host.disk.has_failed:
            cause = f": {record.exc_info[1]!r}" if record.exc_info else ""
            self._cluster.history.violate("no errors are logged", f"{host.address}: {text}{cause}")
        elif record.levelno >= logging.WARNING and self._cluster.is_well and _is_about_others(record):
            self._cluster.history.violate("healthy nodes warn of nothing", f"{host.address}: {text}")


def _is_about_others(record: logging.LogRecord) -> bool:
    """Whether a node warns of other nodes: not of what a power cut left on its disk, nor of missing TLS."""
    return (
        record.name.startswith(("casty.network", "casty.remote", "casty.log", "casty.cluster"))
        and "without TLS" not in record.getMessage()
    )
