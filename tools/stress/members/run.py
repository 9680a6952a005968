"""Clients on all nodes work while the members change and nodes fail.

Each node is a process with a disk, or with `--memory` without one. A round adds, removes and replaces members,
deletes disks, and transfers the leadership. Meanwhile some nodes fail, or all: they are killed, suspended or
cut off, frames from them or to them are late, or their disks are slow. Clients run on the members, and on a
node that is not a member. They use registers, counters, texts and bank accounts. The test fails if

- no order of the clients' operations explains all that they saw (linearizability);
- an acknowledged command is lost or was applied twice, or nodes applied different commands or another order;
- operations do not succeed although a majority of the members is alive;
- a change does not succeed when all nodes run again.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import shutil
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Iterable
from pathlib import Path
from random import Random
from typing import Any

from casty import DistributedActorSystem
from conformance.harness.proxy import faults
from conformance.harness.proxy.network import Network
from conformance.history.operation import Operation
from conformance.trace.store import Trace
from stress.members.checks import History, Journals, longest_pause, summary
from stress.members.node import CLIENTS, id_of
from stress.members.plan import FIRST, NAMES, Fault, Round, draw_plan, rolling_restart
from stress.nodes import CheckError, Nodes, polls, retry
from stress.rounds import Rounds

SECONDS = 60

OUTSIDER = "outsider"
"""A node that is not a member, and has clients."""

JOINS = 64
"""The expected cluster size of nodes that start when the cluster has formed. Otherwise three nodes with empty
disks could form another one while no member runs."""

CHANGE_SECONDS = 10.0
"""For one attempt to change the members."""

CHECK_SECONDS = 120.0
"""For the check of the whole history."""


class Cluster:
    """Nodes behind proxies, which go through a plan round by round. Each keeps its seeds, as a machine does."""

    def __init__(self, nodes: Nodes, network: Network, *, has_disks: bool, election_seconds: float) -> None:
        self.history = History(nodes.folder)
        self._journals = Journals(nodes.folder)
        self._nodes = nodes
        self._network = network
        self._has_disks = has_disks
        self._election_seconds = election_seconds
        self._members = FIRST
        self._proxies: dict[str, str] = {}
        self._seeds: dict[str, list[str]] = {}
        self._started = 0
        self._clients: dict[str, int] = {}
        """The first client of the latest process of each node."""

    @property
    def addresses(self) -> list[str]:
        """The proxies of the running nodes."""
        return [self._proxies[name] for name in self._nodes.running]

    async def form(self) -> None:
        """Starts the proxies and the first nodes, and waits until their clients succeed."""
        for name in (*NAMES, OUTSIDER):
            self._proxies[name] = await self._network.listen(name)
        for name in (*sorted(FIRST), OUTSIDER):  # one after the other, because each needs the others' addresses
            await self._start(name)
        await self._progress(FIRST)

    async def round(self, planned: Round, operator: DistributedActorSystem) -> tuple[list[Operation], float]:
        """Returns the operations that have ended, and the longest pause in seconds while a majority was alive.

        `operator` changes the members. Raises CheckError.
        """
        began, members = time.monotonic(), planned.voters | planned.learners
        await self._end(planned.wiped)
        for name in planned.wiped:
            shutil.rmtree(self._nodes.folder / name, ignore_errors=True)
        await self._start_all(members)

        def change() -> Awaitable[None]:
            return operator.change_members(
                planned.add, planned.remove, learners=planned.learn, timeout=CHANGE_SECONDS
            )

        changes = [asyncio.ensure_future(retry(change))]
        if planned.leader is not None:
            transfer = retry(lambda: operator.transfer_leadership(planned.leader))
            changes.append(asyncio.ensure_future(transfer))
        await asyncio.sleep(planned.after)
        async with self._failing(planned.down, planned.fault):
            await asyncio.sleep(planned.lasts)
            if planned.has_majority:
                await self._progress((self._members & members) - planned.wiped - planned.down)
        if not planned.has_majority:
            began = time.monotonic()
        await asyncio.gather(*changes)
        await retry(change)  # a node that had stored nothing yet came back as another server (STORE-20)
        self._members = members
        await self._progress(members)
        done = self.history.take_ended()
        await self._compare(planned, done)
        await self._end(planned.remove)
        return done, longest_pause(done, began)

    async def _start_all(self, names: Iterable[str]) -> None:
        await asyncio.gather(*(self._start(name) for name in sorted(names) if name not in self._nodes.running))

    async def _start(self, name: str) -> None:
        is_first, is_member = name in FIRST and name not in self._seeds, name != OUTSIDER
        first = self._clients[name] = 1 + CLIENTS * self._started
        self._started += 1
        address = await self._nodes.start(
            name,
            {"files": f"{self._nodes.folder}/{name}.{first}", "first_client": first, "is_member": is_member},
            seeds=self._seeds.setdefault(name, self.addresses),
            expected_cluster_size=len(FIRST) if is_first else JOINS,
            member=is_member,
            advertise=self._proxies[name],
            persistence_dir=str(self._nodes.folder / name) if self._has_disks else None,
            heartbeat_interval=self._election_seconds / 4,
            election_timeout=self._election_seconds,
            snapshot_every=200,
            kept_entries=50,
        )
        self._network.serve(name, address)

    async def _end(self, names: frozenset[str], *, gracefully: bool = False) -> None:
        for name in names:
            self._network.serve(name, None)
        await self._nodes.end(names, gracefully=gracefully)

    @contextlib.asynccontextmanager
    async def _failing(self, names: frozenset[str], fault: Fault) -> AsyncIterator[None]:
        """Lets these nodes fail until the block ends."""
        match fault:
            case Fault.KILL | Fault.SHUT_DOWN:
                await self._end(names, gracefully=fault is Fault.SHUT_DOWN)
                yield
                await self._start_all(names)
            case Fault.PAUSE:
                self._signal(names, signal.SIGSTOP)
                yield
                self._signal(names, signal.SIGCONT)
            case Fault.SLOW_DISK:
                for name in names:
                    await self._nodes.report(name, sync_delay=0.1)
                yield
                for name in names:
                    await self._nodes.report(name)
            case _:
                # TCP sends again what was lost, so it is only late.
                late = [faults.Fault(faults.Hold(), source=name) for name in names if fault is not Fault.DEAFEN]
                late += [faults.Fault(faults.Hold(), target=name) for name in names if fault is not Fault.MUTE]
                for each in late:
                    self._network.add(each)
                yield
                for each in late:
                    self._network.remove(each)

    def _signal(self, names: Iterable[str], number: signal.Signals) -> None:
        for name in names:
            self._nodes.running[name].signal(number)

    async def _progress(self, names: Iterable[str]) -> None:
        """Waits until a new operation of each client has succeeded, on these nodes and on the outsider."""
        now = time.monotonic()
        late = [self._clients[name] + number for name in (*names, OUTSIDER) for number in range(CLIENTS)]
        async for _ in polls(lambda: f"a majority of the members is alive, but clients {late} do not succeed"):
            self.history.read()
            if self.history.violations:
                raise CheckError("\n".join(self.history.violations))
            late[:] = [client for client in late if self.history.latest(client) <= now]
            if not late:
                return

    async def _compare(self, planned: Round, done: Iterable[Operation]) -> None:
        """Waits until all members have the same log, and the planned roles. Then compares their journals."""
        applied, roles = 0, dict.fromkeys(planned.voters, "voter") | dict.fromkeys(planned.learners, "learner")
        reports: dict[str, Any] = {}
        async for _ in polls(lambda: f"the members do not agree on {roles}, or one is behind: {reports}"):
            reports.update({name: await self._nodes.report(name) for name in roles})
            wanted = sorted([name, role, reports[name]["store"]] for name, role in roles.items())
            applied = applied or max(each["applied"] for each in reports.values())
            if all(
                sorted(each["members"]) == wanted and each["applied"] >= applied for each in reports.values()
            ):
                break
        self._journals.read()
        self._journals.check(
            (id_of(each) for each in done if each.op != "get" and each.outcome == "ok"), applied
        )
        if self._journals.violations:
            raise CheckError("\n".join(self._journals.violations))


async def run(
    folder: Path, plan: Iterable[Round], *, has_disks: bool = True, election_seconds: float = 0.4
) -> None:
    """Forms a cluster and carries out the plan. Raises CheckError."""
    network = Network(Trace(keep=False), Random(0))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        nodes = await stack.enter_async_context(Nodes("members", folder))
        cluster = Cluster(nodes, network, has_disks=has_disks, election_seconds=election_seconds)
        await cluster.form()
        operator = await stack.enter_async_context(nodes.client(cluster.addresses))
        every, pauses = cluster.history.take_ended(), [0.0]
        for planned in plan:
            began = time.monotonic()
            done, pause = await cluster.round(planned, operator)
            every += done
            pauses.append(pause)
            print(f"    {summary(done)}, in {time.monotonic() - began:.1f} s, longest pause {pause:.2f} s")
    print(f"{summary(every)}, longest pause {max(pauses):.2f} s", flush=True)
    if violation := cluster.history.violation(CHECK_SECONDS):
        raise CheckError(violation)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rolling", action="store_true", help="only shut each leader down, and start it again")
    parser.add_argument("--memory", action="store_true", help="run nodes without disks")


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Runs the workload. Raises CheckError."""
    has_disks, election_seconds = not options.memory, 1.0 if options.rolling or options.busy else 0.4
    plan = rolling_restart() if options.rolling else draw_plan(options.seed, has_disks=has_disks)
    await run(folder, rounds.take(plan), has_disks=has_disks, election_seconds=election_seconds)
