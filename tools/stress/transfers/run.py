"""Replicated actors move money between 1,000 accounts, while nodes fail and new versions are deployed.

A transfer sends the money to another account, starts a timer, and sends a charge to an ordinary actor. One of
three members is killed, is paused or loses its disk; or all get a version that renames an attribute. Each four
rounds have each of these. The test fails if

- the total of the accounts changes, or a member has other balances than the transfers give;
- an acknowledged transfer is lost, or a refused one takes effect;
- money arrives twice, or a timer fires twice, early or never;
- a charge never reaches the ordinary actor, or its repetitions have different ids;
- a message fails, or transfers do not succeed again after a fault.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from casty import DistributedActorSystem
from casty.errors import AskTimeoutError, MailboxFullError, NodeUnreachableError, OverloadedError
from stress.nodes import CheckError, Nodes, polls, retry
from stress.rounds import Rounds
from stress.transfers.checks import Books
from stress.transfers.node import Audit, Statement, Transfer

SECONDS = 60

NAMES: Final = ("n1", "n2", "n3")
ACCOUNTS: Final = 1000
CLIENTS: Final = 20
"""Each has one transfer in flight."""

ASK_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 120.0
"""After the last transfer, all messages and timers must have arrived within this time."""


class Fault(StrEnum):
    KILL = "kill"
    PAUSE = "pause"
    REPLACE = "replace the disk of"
    DEPLOY = "deploy, beginning with"


class Round(NamedTuple):
    """One fault. The times are in seconds."""

    fault: Fault
    hits_leader: bool
    after: float
    lasts: float

    def __str__(self) -> str:
        victim = "the leader" if self.hits_leader else "a follower"
        return f"{self.fault} {victim} after {self.after:.2f} s, for {self.lasts:.2f} s"


def draw_plan(seed: int, pause: float = 4.0) -> Iterator[Round]:
    """Yields rounds without end. `pause` is the mean time before a fault, and its longest duration."""
    rng = Random(seed)
    while True:
        for fault in rng.sample(list(Fault), len(Fault)):
            yield Round(fault, rng.random() < 0.7, pause * rng.uniform(0.5, 1.5), pause * rng.random())


class Clients:
    """Makes transfers from a node that is no member and never fails."""

    def __init__(self, system: DistributedActorSystem, seed: int, pause: float) -> None:
        """A timer lasts at most twice `pause`, so many wait during each fault."""
        self.books = Books()
        self.is_stopping = False
        self._system = system
        self._rng = Random(f"clients {seed}")
        self._pause = pause
        self._latest = -1
        """The highest number of a transfer that was answered."""

    async def run(self, rate: float) -> None:
        """One client, with at most about `rate` transfers a second. An unexpected error ends the test."""
        rng, answers = self._rng, self.books.answers
        while not self.is_stopping:
            source, target = rng.sample(range(ACCOUNTS), 2)
            each = Transfer(len(answers), source, target, rng.randint(1, 40), 2 * self._pause * rng.random())
            answers[each] = None
            account = await self._system.lookup(f"account/{source}", timeout=None)
            try:
                answers[each] = await account.ask(each, timeout=ASK_SECONDS)
                self._latest = max(self._latest, each.number)
            except (NodeUnreachableError, MailboxFullError, OverloadedError):
                answers[each] = False
            except AskTimeoutError:
                pass
            await asyncio.sleep(rng.uniform(0, 2 / rate))

    async def progress(self) -> None:
        """Waits until a new transfer is answered."""
        first = len(self.books.answers)
        async for _ in polls(lambda: "all nodes run, but no transfer succeeds"):
            if self._latest >= first:
                return

    async def audit(self, folder: Path) -> None:
        """Waits until the state of the leader matches the books. Raises CheckError if it does not in time."""

        async def statement(number: int) -> Statement:
            account = await self._system.lookup(f"account/{number}", timeout=None)
            return await account.ask(Audit(), timeout=SETTLE_SECONDS)

        deadline = time.monotonic() + SETTLE_SECONDS + 2 * self._pause
        while True:
            statements = await asyncio.gather(*map(statement, range(ACCOUNTS)))
            if not (found := self.books.differences(statements, charges_in(folder))):
                return
            if time.monotonic() > deadline:
                raise CheckError("\n".join(found[:20]))
            await asyncio.sleep(1)


def charges_in(folder: Path) -> list[str]:
    """The lines that the ordinary actors of all nodes have written."""
    return [line for file in folder.glob("*.charges") for line in file.read_text(encoding="ascii").splitlines()]


class Cluster:
    """The three members."""

    def __init__(self, nodes: Nodes) -> None:
        self.version = 0
        self._nodes = nodes

    async def start(self, name: str) -> None:
        parameters = {"version": self.version, "charges": str(self._nodes.folder / f"{name}.charges")}
        await self._nodes.start(
            name, parameters, replace_lost_disks=True, snapshot_every=1000, kept_entries=200
        )

    async def leader(self) -> str:
        """Waits until all members are ready, and one of them leads."""
        reports: dict[str, dict[str, object]] = {}
        async for _ in polls(lambda: f"all nodes run, but the cluster is not ready: {reports}"):
            reports.update({name: await self._nodes.report(name) for name in NAMES})
            leaders = [name for name in NAMES if reports[name]["is_leader"]]
            if len(leaders) == 1 and all(each["is_ready"] for each in reports.values()):
                break
        return leaders[0]

    async def round(self, planned: Round, operator: DistributedActorSystem) -> None:
        await asyncio.sleep(planned.after)
        first = NAMES.index(await self.leader()) + (not planned.hits_leader)
        victim, *others = NAMES[first:] + NAMES[:first]
        match planned.fault:
            case Fault.KILL | Fault.REPLACE:
                await self._nodes.end([victim])
                if planned.fault is Fault.REPLACE:
                    shutil.rmtree(self._nodes.folder / victim)
                await asyncio.sleep(planned.lasts)
                await self.start(victim)
            case Fault.PAUSE:
                self._nodes.running[victim].signal(signal.SIGSTOP)
                await asyncio.sleep(planned.lasts)
                self._nodes.running[victim].signal(signal.SIGCONT)
            case Fault.DEPLOY:
                self.version += 1
                await self._restart(victim)
                for name in (victim, others[0]):  # so that old code meets accounts that new code has written
                    await lead(operator, name)
                    await asyncio.sleep(planned.lasts / 2)
                for name in others:
                    await self._restart(name)
        await self.leader()

    async def _restart(self, name: str) -> None:
        await self._nodes.end([name], gracefully=True)
        await self.start(name)
        await self.leader()


async def lead(operator: DistributedActorSystem, name: str) -> None:
    await retry(lambda: operator.transfer_leadership(name))


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--pause", type=float, default=4, help="mean seconds before a fault (4)")
    parser.add_argument("--rate", type=float, default=100, help="transfers a second, at most (100)")


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Runs the workload. Raises CheckError."""
    async with Nodes("transfers", folder) as nodes:
        cluster = Cluster(nodes)
        for name in NAMES:
            await cluster.start(name)
        await cluster.leader()
        async with nodes.client() as system:
            clients = Clients(system, options.seed, options.pause)
            async with asyncio.TaskGroup() as group:
                for _ in range(CLIENTS):
                    group.create_task(clients.run(options.rate / CLIENTS))
                await clients.progress()
                for planned in rounds.take(draw_plan(options.seed, options.pause)):
                    await cluster.round(planned, system)
                    await clients.progress()
                clients.is_stopping = True
            for name in NAMES:  # the leader answers the queries of this node
                await lead(system, name)
                await clients.audit(folder)
        await nodes.end(NAMES, gracefully=True)
    answers = Counter(clients.books.answers.values())
    print(f"{answers[True]:,} transfers were done, {answers[False]:,} refused, {answers[None]:,} unknown")
    print(f"{len(charges_in(folder)):,} charges arrived; {cluster.version} deploys")
