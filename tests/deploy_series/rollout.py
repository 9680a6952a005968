"""Starts the box office, and takes it from one release to another as the manual says, under traffic."""

import asyncio
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from casty import DistributedActorSystem
from casty.testing import Version
from tests.deploy_series.releases import Release
from tests.deploy_series.traffic import EVENT, SERVER, Caller, Process, Traffic, now, plain

MEMBERS = "n1", "n2", "n3"


@dataclass(frozen=True)
class Deploy:
    old: str
    new: str
    began_at: float
    ended_at: float


@dataclass(frozen=True)
class State:
    """What one member has stored."""

    receipts: list[dict[str, Any]]
    bookings: list[dict[str, Any]]
    totals: dict[str, int]


class Rollout:
    """Does the operator's work.

    The members differ in how they recover. One never takes a snapshot, and so replays the whole log in every
    release. One restores a snapshot that the previous release has written. One keeps the first release's.
    """

    def __init__(self, traffic: Traffic, folder: Path) -> None:
        self.traffic = traffic
        self.cluster = traffic.cluster
        self.random = traffic.random
        self.folder = folder
        self.deploys: list[Deploy] = []
        self.with_whole_log, self.with_new_snapshot, self.with_old_snapshot = self.random.sample(MEMBERS, 3)

    async def start(self, release: Release) -> None:
        self.release = release
        # By default, spawning `Caller` would trust all tests, whose classes share names with those that move.
        options = {"trusted_modules": ["boxoffice"], "on_dead_letter": self.traffic.dead_letters.append}
        setup = partial(self.set_up, release)
        self.system = await self.cluster.start(3, setup, kept_entries=0, **options)
        assert await self.cluster.add_node(setup, **options) == SERVER
        await self.let_all_call()
        await self.take_snapshot(self.with_old_snapshot)

    async def set_up(self, release: Release, system: DistributedActorSystem) -> None:
        node = str(system.node_id)
        setup = "boxoffice.service" if node == SERVER else "boxoffice.service:setup"
        Version(release.write(self.folder), setup)(system)
        process = Process(node, release.name, now(), import_module("boxoffice.service"))
        self.traffic.running[node] = process
        self.traffic.processes.append(process)
        await system.spawn(process.service.Display, show=process.show)
        for is_client in (False, True) if node == SERVER else (False,):
            process.callers.append(await system.spawn(Caller, self.traffic, process, is_client=is_client))

    async def deploy(self, release: Release, *, is_rollback: bool = False) -> None:
        """Restart the members and then the server, or the reverse. Each release leads the mixed cluster."""
        began_at = now()
        await self.take_snapshot(self.with_new_snapshot)
        if is_rollback:
            await self.restart(SERVER, release)
        first, second, last = self.random.sample(MEMBERS, 3)
        await self.restart(first, release)
        await self.make_leader(first)
        await self.restart(second, release)
        await self.make_leader(last)
        await self.restart(last, release)
        if not is_rollback:
            await self.restart(SERVER, release)
        self.deploys.append(Deploy(self.release.name, release.name, began_at, now()))
        self.release = release

    async def restart(self, node: str, release: Release) -> None:
        await self.stop(node)
        await self.prompt(self.other_than(node))
        await asyncio.sleep(self.random.uniform(0, 0.5))
        await self.cluster.restart(node, partial(self.set_up, release))

    async def stop(self, node: str) -> None:
        """Stop a node gracefully, just after it and some other node have begun calls."""
        await self.prompt(node)
        await self.prompt(self.other_than(node))
        await asyncio.sleep(self.random.uniform(0, 0.01))
        self.traffic.running[node].stopping_at = now()
        await self.cluster.stop(node)
        del self.traffic.running[node]

    async def replace_disk(self, node: str) -> None:
        await self.stop(node)
        await self.cluster.replace_disk(node)

    async def add_member(self) -> str:
        return await self.cluster.add_member(partial(self.set_up, self.release))

    async def make_leader(self, node: str) -> None:
        await self.system.transfer_leadership(node)
        assert await self.cluster.leader() == node
        await self.let_all_call()

    async def take_snapshot(self, node: str) -> None:
        assert await self.cluster.run_on(node, DistributedActorSystem.create_snapshot)

    def other_than(self, node: str) -> str:
        return self.random.choice(sorted(self.traffic.running.keys() - {node}))

    async def prompt(self, node: str) -> None:
        """Make a node's callers begin some calls."""
        await self.cluster.run_on(node, partial(send_to_callers, self.traffic.running[node]))

    async def let_all_call(self) -> None:
        """Have every caller make each kind of call, and wait for the answers."""
        running = self.traffic.running.values()
        await asyncio.gather(*(self.cluster.run_on(each.node, partial(ask_callers, each)) for each in running))

    async def finish(self) -> dict[str, State]:
        """End the traffic, and return the state of each member."""
        await self.let_all_call()
        self.traffic.is_open = False
        await asyncio.sleep(12)  # for the last timers, and for any gap that a missing node would cause
        states = {}
        for node in sorted(self.traffic.running.keys() - {SERVER}):
            await self.system.transfer_leadership(node)  # only the leader reads its own copy of an actor
            states[node] = await self.cluster.run_on(node, read_state)
        await self.stop(SERVER)
        return states


async def send_to_callers(process: Process, system: DistributedActorSystem) -> None:
    for caller in process.callers:
        await caller.send("some")


async def ask_callers(process: Process, system: DistributedActorSystem) -> None:
    await asyncio.gather(*(caller.ask("every kind", timeout=60) for caller in process.callers))


async def read_state(system: DistributedActorSystem) -> State:
    service = import_module("boxoffice.service")
    await system.read_barrier()
    bookings, totals = await system.ref(EVENT).ask(service.Audit())
    assert system.is_leader
    assert system.health().is_ready, system.health().reason
    bookings.sort(key=lambda booking: booking.first_seat)
    return State([*map(plain, service.ledger.receipts)], [*map(plain, bookings)], totals)
