#!/usr/bin/env python3
"""Clients on all nodes of a cluster work while its members change and nodes fail. Checks what they saw.

    tools/dev run python tools/churn.py                 60 seconds; prints the seed of its plan
    tools/dev run python tools/churn.py --seed 7        the same plan again
    tools/dev run python tools/churn.py --rolling       only shuts down each leader, and starts it again

Each node is a process with a disk, or with `--memory` without one. A round adds, removes and replaces members,
deletes disks, and transfers the leadership. Meanwhile some nodes fail, or all: they are killed, suspended or
cut off, frames from them or to them are late, or their disks are slow. Clients run on the members, and on a
node that is none. They use registers, counters, texts and bank accounts. The exit status is 1 if

- no order of the clients' operations explains all that they saw (linearizability);
- an acknowledged command is lost or was applied twice, or nodes applied different commands or another order;
- operations do not succeed although a majority of the members is alive;
- a change does not succeed when all nodes run again.

The folder with the nodes' data, journals, histories and logs is kept in that case.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any

from child import Child, start
from churn_clients import CLIENTS, id_of
from churn_history import History, longest_pause, summary
from churn_journals import Journals
from churn_node import Settings
from churn_plan import FIRST, NAMES, Fault, Round, draw_plan, rolling_restart

from casty import DistributedActorSystem
from casty.errors import ChangeRefusedError, CommitUncertainError
from casty_console import program
from conformance.harness.proxy import faults
from conformance.harness.proxy.network import Network
from conformance.history.operation import Operation
from conformance.trace.store import Trace

OUTSIDER = "outsider"
"""A node that is no member, and has clients."""

JOINS = 64
"""The expected cluster size of nodes that start when the cluster has formed. Otherwise three nodes with empty
disks could form another one while no member runs."""

PAUSE_SECONDS = 0.05
"""Between two looks at a condition."""

LOOKS_MAX = 2000
"""How often a condition that must come true is looked at. On a busy machine this takes longer, as all else."""

CHANGE_SECONDS = 10.0
"""For one attempt to change the members."""

CHANGES_SECONDS = 300.0
"""For all attempts."""

CHECK_SECONDS = 120.0
"""For the check of the whole history."""


class FaultError(Exception):
    """The cluster broke a promise; the text says which."""


class Nodes:
    """The processes, and the proxies between them. Each keeps its seeds, as a machine does."""

    def __init__(self, folder: Path, network: Network, *, has_disks: bool, election_seconds: float) -> None:
        self._folder = folder
        self._network = network
        self._has_disks = has_disks
        self._election_seconds = election_seconds
        self._script = str(Path(__file__).with_name("churn_node.py"))
        self._running: dict[str, Child] = {}
        self._addresses: dict[str, str] = {}
        self._seeds: dict[str, list[str]] = {}
        self._started = 0
        self._clients: dict[str, int] = {}
        """The first client of the latest process of each node."""

    @property
    def addresses(self) -> list[str]:
        """Those of the nodes that run."""
        return [self._addresses[name] for name in self._running]

    def clients(self, names: Iterable[str]) -> list[int]:
        """The clients in those nodes."""
        return [self._clients[name] + number for name in names for number in range(CLIENTS)]

    async def listen(self) -> None:
        """Starts the proxies."""
        for name in (*NAMES, OUTSIDER):
            self._addresses[name] = await self._network.listen(name)

    async def start(self, names: Iterable[str]) -> None:
        """Starts those of the nodes that do not run."""
        await asyncio.gather(*(self._start(name) for name in sorted(names) if name not in self._running))

    async def _start(self, name: str) -> None:
        is_first = name in FIRST and name not in self._seeds
        seeds = self._seeds.setdefault(name, self.addresses)
        self._clients[name] = 1 + CLIENTS * self._started
        self._started += 1
        settings = Settings(
            name,
            str(self._folder),
            advertise=self._addresses[name],
            seeds=seeds,
            size=len(FIRST) if is_first else JOINS,
            is_member=name != OUTSIDER,
            has_disk=self._has_disks,
            election_seconds=self._election_seconds,
            first_client=self._clients[name],
        )
        node = await start(self._script, json.dumps(asdict(settings)))
        if not node.listen:
            raise FaultError(f"{name} did not start")
        self._network.serve(name, node.listen)
        self._running[name] = node

    async def end(self, names: Iterable[str], *, gracefully: bool = False) -> None:
        """Kills those of the nodes that run, or shuts them down."""
        ending = {name: self._running.pop(name) for name in sorted(names) if name in self._running}
        for name in ending:
            self._network.serve(name, None)
        ends = (node.stop() if gracefully else node.kill() for node in ending.values())
        for name, status in zip(ending, await asyncio.gather(*ends), strict=True):
            if status != (0 if gracefully else -signal.SIGKILL):
                raise FaultError(f"{name} ended with status {status}")

    async def kill_all(self) -> None:
        await asyncio.gather(*(node.kill() for node in self._running.values()))

    async def wipe(self, names: Iterable[str]) -> None:
        """Kills the nodes, and deletes their disks."""
        await self.end(names)
        for name in names:
            shutil.rmtree(self._folder / name, ignore_errors=True)

    async def state(self, name: str, *, disk_delay: float = 0.0) -> dict[str, Any]:
        """The state of a running node. From now on, each sync of its disk takes `disk_delay` s longer."""
        try:
            state: dict[str, Any] = await self._running[name].command(str(disk_delay))
        except ValueError:
            raise FaultError(f"{name} has ended by itself; its log says why") from None
        return state

    @contextlib.asynccontextmanager
    async def failing(self, names: Iterable[str], fault: Fault) -> AsyncIterator[None]:
        """Lets these nodes fail until the block ends."""
        match fault:
            case Fault.KILL | Fault.SHUT_DOWN:
                await self.end(names, gracefully=fault is Fault.SHUT_DOWN)
                yield
                await self.start(names)
            case Fault.PAUSE:
                self._signal(names, signal.SIGSTOP)
                yield
                self._signal(names, signal.SIGCONT)
            case Fault.SLOW_DISK:
                for name in names:
                    await self.state(name, disk_delay=0.1)
                yield
                for name in names:
                    await self.state(name)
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
            self._running[name].signal(number)


async def repeat(call: Callable[[], Awaitable[None]]) -> None:
    """Repeats a change of the members or of the leader until it is done."""
    deadline = time.monotonic() + CHANGES_SECONDS
    while True:
        try:
            await call()
            return
        except (ChangeRefusedError, CommitUncertainError) as error:
            if time.monotonic() > deadline:
                raise FaultError(f"a change does not succeed: {error}") from None
            await asyncio.sleep(PAUSE_SECONDS)


class Churn:
    """A cluster that goes through a plan, round by round."""

    def __init__(self, nodes: Nodes, operator: DistributedActorSystem, folder: Path) -> None:
        """`operator` changes the members."""
        self.history = History(folder)
        self._nodes = nodes
        self._operator = operator
        self._journals = Journals(folder)
        self._members = FIRST

    async def round(self, planned: Round) -> tuple[list[Operation], float]:
        """Returns the operations that have ended, and the longest pause in seconds while a majority was alive.

        Raises FaultError if the cluster breaks a promise.
        """
        nodes, operator, began = self._nodes, self._operator, time.monotonic()
        members = planned.voters | planned.learners
        await nodes.wipe(planned.wiped)
        await nodes.start(members)

        def change() -> Awaitable[None]:
            return operator.change_members(
                planned.add, planned.remove, learners=planned.learn, timeout=CHANGE_SECONDS
            )

        changes = [asyncio.ensure_future(repeat(change))]
        if planned.leader is not None:
            transfer = repeat(lambda: operator.transfer_leadership(planned.leader))
            changes.append(asyncio.ensure_future(transfer))
        await asyncio.sleep(planned.after)
        async with nodes.failing(planned.down, planned.fault):
            await asyncio.sleep(planned.lasts)
            if planned.has_majority:
                await self.progress((self._members & members) - planned.wiped - planned.down)
        if not planned.has_majority:
            began = time.monotonic()
        await asyncio.gather(*changes)
        await repeat(change)  # a node that had stored nothing yet came back as another server (STORE-20)
        self._members = members
        await self.progress(members)
        done = self.history.take_ended()
        await self._compare(planned, done)
        await nodes.end(planned.remove)
        return done, longest_pause(done, began)

    async def progress(self, names: Iterable[str]) -> None:
        """Waits until each client on these nodes, and on the outsider, has succeeded with an operation that it
        called after this."""
        now, late = time.monotonic(), self._nodes.clients([*names, OUTSIDER])
        for _ in range(LOOKS_MAX):
            self.history.read()
            if self.history.faults:
                raise FaultError("\n".join(self.history.faults))
            late = [client for client in late if self.history.latest(client) <= now]
            if not late:
                return
            await asyncio.sleep(PAUSE_SECONDS)
        raise FaultError(f"a majority of the members is alive, but clients {late} do not succeed")

    async def _compare(self, planned: Round, done: Iterable[Operation]) -> None:
        """Waits until all members have the same log, and the planned roles. Then compares their journals."""
        applied, roles = 0, dict.fromkeys(planned.voters, "voter") | dict.fromkeys(planned.learners, "learner")
        for looks in range(LOOKS_MAX):
            states = {name: await self._nodes.state(name) for name in roles}
            wanted = sorted([name, role, states[name]["store"]] for name, role in roles.items())
            applied = applied or max(state["applied"] for state in states.values())
            if all(
                sorted(state["members"]) == wanted and state["applied"] >= applied for state in states.values()
            ):
                break
            if looks == LOOKS_MAX - 1:
                raise FaultError(f"the members do not agree on {roles} and entry {applied}: {states}")
            await asyncio.sleep(PAUSE_SECONDS)
        self._journals.read()
        self._journals.check(
            (id_of(each) for each in done if each.op != "get" and each.outcome == "ok"), applied
        )
        if self._journals.faults:
            raise FaultError("\n".join(self._journals.faults))


async def run(
    folder: Path,
    plan: Iterable[Round],
    *,
    seconds: float = float("inf"),
    has_disks: bool = True,
    election_seconds: float = 0.4,
) -> None:
    """Forms a cluster, and carries out the plan for some time. Raises FaultError."""
    async with contextlib.AsyncExitStack() as stack:
        network = Network(Trace(keep=False), Random(0))
        stack.push_async_callback(network.close)
        nodes = Nodes(folder, network, has_disks=has_disks, election_seconds=election_seconds)
        await nodes.listen()
        stack.push_async_callback(nodes.kill_all)
        for name in (*sorted(FIRST), OUTSIDER):  # one after the other, because each needs the others' addresses
            await nodes.start([name])
        operator = await stack.enter_async_context(
            DistributedActorSystem(
                "127.0.0.1", 0, nodes.addresses, node_id="operator", cluster=folder.name, member=False
            )
        )
        churn = Churn(nodes, operator, folder)
        await churn.progress(FIRST)
        end, every, pauses = time.monotonic() + seconds, churn.history.take_ended(), [0.0]
        for number, planned in enumerate(plan, 1):
            began = time.monotonic()
            if began >= end:
                break
            print(f"{number:>4}  {planned}", flush=True)
            done, pause = await churn.round(planned)
            every += done
            pauses.append(pause)
            print(f"      {summary(done)}, in {time.monotonic() - began:.1f} s, longest pause {pause:.2f} s")
    print(f"{summary(every)}, longest pause {max(pauses):.2f} s", flush=True)
    if violation := churn.history.violation(CHECK_SECONDS):
        raise FaultError(violation)


@program
def main() -> int:
    """Runs the command line. Returns 1 if there was a fault."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long (60)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="of the plan (random)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the nodes' files in DIR")
    parser.add_argument("--rolling", action="store_true", help="only shut each leader down, and start it again")
    parser.add_argument("--memory", action="store_true", help="run nodes without disks")
    options = parser.parse_args()
    folder = options.keep or Path(tempfile.mkdtemp(prefix="casty-churn-"))
    folder.mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=folder / "clients.log", level="INFO", format="%(asctime)s %(message)s")
    print(f"seed {options.seed}, nodes in {folder}", flush=True)
    has_disks, election_seconds = not options.memory, 1.0 if options.rolling else 0.4
    plan = rolling_restart() if options.rolling else draw_plan(options.seed, has_disks=has_disks)
    running = run(folder, plan, seconds=options.seconds, has_disks=has_disks, election_seconds=election_seconds)
    try:
        asyncio.run(running)
    except FaultError as fault:
        print(f"{fault}\nsee {folder}; replay with --seed {options.seed}")
        return 1
    if options.keep is None:
        shutil.rmtree(folder)
    print("the history is linearizable, and all nodes applied the same commands once and in the same order")
    return 0


if __name__ == "__main__":
    sys.exit(main())
