"""Replicated actors move money between 1,000 accounts while the membership changes and nodes fail.

A client requests each transfer, which sends money to another account, starts a timer, and enqueues a job.
Further clients, on each member and on a non-member node, operate on registers, counters and strings. The
leader also appends commands for the apply callback.

Each node is a process with a data directory, or without one if you pass `--memory`. A round adds, removes and
replaces voters and learners, wipes disks, and transfers leadership. Meanwhile, some or all nodes are killed,
suspended or partitioned, or have their frames delayed or their disks slowed. Some rounds end by deploying a
version that renames an attribute. The test fails if

- the sum of the balances changes, or a member's balances do not match the transfers;
- an acknowledged transfer is lost, or a refused one takes effect;
- money arrives twice, or a timer fires twice, early or never;
- a job never runs, its attempts have different ids, or its account does not get exactly one `Done`;
- the history of the other clients is not linearizable;
- an acknowledged command is lost or applied twice, or two callbacks see different sequences of commands;
- a message fails (except under REPLICA-10), or a client makes no progress although a majority is alive;
- a membership change fails even after all nodes are back, or the members disagree about their roles;
- a member is considered dead, or the leader changes, before the first fault;
- the one node that never fails leaks memory or tasks.

With `--store-limit`, three members hold ten times as much data as fits in their memory limit, and a client
keeps checking and rewriting it. The rounds only kill and replace members. After each round, every member takes
a snapshot. The test then also fails if there is an election while the leader is alive.
"""

import argparse
import asyncio
import contextlib
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from casty import DistributedActorSystem, connect
from conformance.harness.proxy import faults
from conformance.harness.proxy.network import Network
from conformance.history.operation import Operation
from conformance.trace.store import Trace
from stress.nodes import CheckError, Nodes, polls, retry
from stress.rounds import Rounds
from stress.transfers.ballast import Ballast
from stress.transfers.bank import SETTLE_SECONDS, Bank
from stress.transfers.checks import History, Journals, Lines, growth, longest_pause, summary, suspicions
from stress.transfers.node import CLIENTS
from stress.transfers.plan import FIRST, NAMES, Fault, Round, draw_plan, kills_and_replacements, rolling_restart

OUTSIDER = "outsider"
"""The name of a non-member node that runs clients and never fails."""

CALM_SECONDS = 5.0
"""How long the clients run before the first fault. The members take several snapshots in that time."""

RATE = 100.0
"""The maximum number of transfers a second."""

CHANGE_SECONDS = 10.0
"""The timeout of one attempt at a membership change."""

CHECK_SECONDS = 120.0
"""The time limit for checking that the whole history is linearizable."""


class Cluster:
    """Node processes behind proxies, which run a fault plan round by round.

    Each node keeps its original seeds across restarts, as a real machine would.
    """

    def __init__(self, nodes: Nodes, network: Network, *, has_disks: bool, store_limit: int | None) -> None:
        self.store_limit = store_limit
        self.version = 0
        self.members = FIRST
        self.history = History(nodes.folder)
        self._journals = Journals(nodes.folder)
        self._nodes = nodes
        self._network = network
        self._has_disks = has_disks
        self._proxies: dict[str, str] = {}
        self._seeds: dict[str, list[str]] = {}
        self._started = 0
        self._clients: dict[str, int] = {}
        """The number of the first client in each node's latest process."""

    @property
    def addresses(self) -> list[str]:
        """The proxy addresses of the running nodes."""
        return [self._proxies[name] for name in self._nodes.running]

    @property
    def seeds(self) -> list[str]:
        """The proxy addresses of all nodes that can become members."""
        return [self._proxies[name] for name in NAMES]

    async def form(self) -> None:
        """Start the proxies and the first nodes, and wait until their clients make progress."""
        for name in (*NAMES, OUTSIDER):
            self._proxies[name] = await self._network.listen(name)
        for name in (*sorted(FIRST), OUTSIDER):  # in order, because earlier nodes are the seeds
            await self._start(name)
        await self._wait_for_progress(FIRST)

    async def round(
        self, planned: Round, operator: DistributedActorSystem, bank: Bank
    ) -> tuple[list[Operation], float]:
        """Run one round, using `operator` to change the membership. Raise CheckError if a check fails.

        Return the operations that finished, and the longest pause in seconds while a majority was alive.
        """
        began = time.monotonic()
        members = planned.voters | planned.learners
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
        async with self._inject_fault(planned.down, planned.fault):
            await asyncio.sleep(planned.lasts)
            if planned.has_majority:
                await self._wait_for_progress((self.members & members) - planned.wiped - planned.down)
                await bank.progress()
        if not planned.has_majority:
            began = time.monotonic()
        await asyncio.gather(*changes)
        await retry(change)  # a node with no data yet restarts with a new storage id (STORE-20)
        self.members = members
        await self._wait_for_progress(members)
        await bank.progress()
        done = self.history.take_ended()
        await self._wait_for_agreement(planned)
        await self._end(planned.remove)
        if planned.deploys:
            await self._deploy(planned, operator, bank)
        return done + self.history.take_ended(), longest_pause(done, began)

    @contextlib.asynccontextmanager
    async def stable_leader(self, failing: frozenset[str] = frozenset()) -> AsyncIterator[None]:
        """Raise CheckError if a term begins during the block, unless the leader is one of `failing`."""
        before = await self._reports()
        yield
        if any(before[name]["is_leader"] for name in failing):
            return
        after = await self._reports()
        old = max(report["term"] for report in before.values())
        new = max(report["term"] for report in after.values())
        if new != old:
            raise CheckError(f"the leader did not fail, but an election raised the term from {old} to {new}")

    async def wait_for_snapshots(self) -> None:
        """Wait until every member is ready, and has a snapshot that was begun after this call.

        A new member that won an election during its first compatibility check would transfer leadership
        (ACTOR-96), and `stable_leader` would blame a snapshot for the new term.
        """
        reports = await self._reports()
        index = max(report["committed"] for report in reports.values())
        async for _ in polls(lambda: f"expected snapshots after entry {index}, but got {reports}"):
            reports.update(await self._reports())
            if all(report["is_ready"] and report["snapshot"] > index for report in reports.values()):
                return

    async def _reports(self) -> dict[str, dict[str, Any]]:
        return {name: await self._nodes.report(name) for name in sorted(self.members)}

    async def _deploy(self, planned: Round, operator: DistributedActorSystem, bank: Bank) -> None:
        """Restart each member with the next application version.

        The first upgraded voter leads for a while, and then a voter on the old version does, so that old code
        meets accounts that new code has written.
        """
        self.version += 1
        first, *others = sorted(planned.voters)
        await self._restart(first)
        for name in (first, *others[:1]):
            await retry(partial(operator.transfer_leadership, name))
            await bank.progress()
        for name in (*others, *sorted(planned.learners)):
            await self._restart(name)
        await self._wait_for_agreement(planned)

    async def _restart(self, name: str) -> None:
        await self._end(frozenset({name}), gracefully=True)
        await self._start(name)
        await self._wait_for_progress([name])

    async def _start_all(self, names: Iterable[str]) -> None:
        await asyncio.gather(*(self._start(name) for name in sorted(names) if name not in self._nodes.running))

    async def _start(self, name: str) -> None:
        is_member = name != OUTSIDER
        is_founder = name in FIRST and name not in self._seeds
        first = self._clients[name] = 1 + CLIENTS * self._started
        self._started += 1
        address = await self._nodes.start(
            name,
            {"files": f"{self._nodes.folder}/{name}.{first}", "first_client": first, "version": self.version},
            seeds=self._seeds.setdefault(name, self.addresses),
            join_only=is_member and not is_founder,
            member=is_member,
            advertise=self._proxies[name],
            persistence_dir=str(self._nodes.folder / name) if self._has_disks else None,
            replace_lost_disks=name in FIRST,  # the other leaders leave that to the operator
            max_store_size=self.store_limit,
            snapshot_every=100_000 if self.store_limit else 200,  # the limit causes enough snapshots
            kept_entries=50,
        )
        self._network.serve(name, address)

    async def _end(self, names: frozenset[str], *, gracefully: bool = False) -> None:
        for name in names:
            self._network.serve(name, None)
        await self._nodes.end(names, gracefully=gracefully)

    @contextlib.asynccontextmanager
    async def _inject_fault(self, names: frozenset[str], fault: Fault) -> AsyncIterator[None]:
        """Inject a fault into the named nodes for the duration of the block."""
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
                # TCP retransmits lost segments, so a partition only delays frames.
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

    async def _wait_for_progress(self, names: Iterable[str]) -> None:
        """Wait until every client on the named nodes and on the non-member node has completed a new
        operation.
        """
        now = time.monotonic()
        late = [self._clients[name] + number for name in (*names, OUTSIDER) for number in range(CLIENTS)]
        async for _ in polls(lambda: f"a majority of the members is alive, but clients {late} are stuck"):
            self.history.read()
            if self.history.violations:
                raise CheckError("\n".join(self.history.violations))
            late[:] = [client for client in late if self.history.latest(client) <= now]
            if not late:
                return

    async def _wait_for_agreement(self, planned: Round) -> None:
        """Wait until all members have their planned roles and agree on the commands that they have applied.

        Each must apply a command beyond the acknowledged ones, so that a lost command shows up in the
        checksums.
        """
        acknowledged = self._journals.take_acknowledged()
        async for _ in polls(lambda: f"acknowledged commands are lost: {self._journals.missing(acknowledged)}"):
            if not self._journals.missing(acknowledged):
                break
        count = self._journals.count
        roles = dict.fromkeys(planned.voters, "voter") | dict.fromkeys(planned.learners, "learner")
        reports: dict[str, Any] = {}
        async for _ in polls(lambda: f"expected {roles} with more than {count} commands, but got {reports}"):
            reports.update({name: await self._nodes.report(name) for name in roles})
            wanted = sorted([name, role, reports[name]["store"]] for name, role in roles.items())
            if all(sorted(each["members"]) == wanted and each["commands"] > count for each in reports.values()):
                break
        self._journals.read()
        if self._journals.violations:
            raise CheckError("\n".join(self._journals.violations))


async def run(
    folder: Path,
    plan: Iterable[Round],
    *,
    has_disks: bool = True,
    calm_seconds: float = 0.0,
    seed: int = 0,
    store_limit: int | None = None,
) -> None:
    """Form a cluster, run the plan under traffic, and audit the results. Raise CheckError on failure."""
    network = Network(Trace(keep=False), Random(0))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        nodes = await stack.enter_async_context(Nodes("transfers", folder))
        cluster = Cluster(nodes, network, has_disks=has_disks, store_limit=store_limit)
        await cluster.form()
        operator = await stack.enter_async_context(nodes.client(cluster.addresses))
        client = await stack.enter_async_context(connect(cluster.seeds, cluster=folder.name))
        bank = Bank(client, folder, seed)
        async with asyncio.TaskGroup() as group:
            group.create_task(bank.run(RATE))
            await bank.progress()
            if calm_seconds:
                await _expect_stable_cluster(folder, calm_seconds)
            churn = None
            if store_limit:
                ballast = Ballast(client, store_limit)
                async with cluster.stable_leader():
                    await ballast.fill()
                churn = group.create_task(ballast.churn(seed))
            await _run_rounds(plan, cluster, nodes, operator, bank)
            if churn is not None:
                churn.cancel()
            bank.is_stopping = True
        for name in sorted(cluster.members):
            await bank.audit(partial(operator.ref("auditor", node=name).ask, None, timeout=SETTLE_SECONDS))
        await nodes.end(list(nodes.running), gracefully=True)
    answers = Counter(bank.books.answers.values())
    print(f"{answers[True]:,} transfers were done, {answers[False]:,} refused, {answers[None]:,} unknown")
    print(f"{len(bank.charges):,} charges arrived; {cluster.version} deploys", flush=True)
    if bank.unreadable:
        print(f"an old version refused {bank.unreadable:,} transfers", flush=True)
        if not cluster.version:
            raise CheckError("an account was unreadable, although there was no deploy")
    if violation := cluster.history.violation(CHECK_SECONDS):
        raise CheckError(violation)


async def _expect_stable_cluster(folder: Path, seconds: float) -> None:
    logs = Lines(folder, "n?.log")
    suspicions(logs)  # Skip the lines from the first election.
    await asyncio.sleep(seconds)
    if found := suspicions(logs):
        raise CheckError("\n".join(["no node has failed, but:", *found]))


async def _run_rounds(
    plan: Iterable[Round], cluster: Cluster, nodes: Nodes, operator: DistributedActorSystem, bank: Bank
) -> None:
    operations = cluster.history.take_ended()
    pauses = [0.0]
    reports = [await nodes.report(OUTSIDER)]
    for planned in plan:
        began = time.monotonic()
        if cluster.store_limit:
            async with cluster.stable_leader(planned.down | planned.wiped):
                done, pause = await cluster.round(planned, operator, bank)
            async with cluster.stable_leader():
                await cluster.wait_for_snapshots()
        else:
            done, pause = await cluster.round(planned, operator, bank)
        operations += done
        pauses.append(pause)
        reports.append(await nodes.report(OUTSIDER))
        print(f"    {summary(done)}, in {time.monotonic() - began:.1f} s, longest pause {pause:.2f} s")
    print(f"{summary(operations)}, longest pause {max(pauses):.2f} s", flush=True)
    if grown := growth(reports[len(reports) // 4], reports[-1]):  # the first quarter warms up
        raise CheckError(f"{OUTSIDER}: {grown}")


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--busy", action="store_true", help="tolerate delays, for use on an overloaded machine")
    add("--rolling", action="store_true", help="inject no faults except graceful leader restarts")
    add("--memory", action="store_true", help="run nodes without disks")
    add("--store-limit", type=int, metavar="MIB", help="set max_store_size, and store ten times as much data")


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Run the workload with the options from the command line. Raise CheckError on failure."""
    has_disks = not options.memory
    plan = rolling_restart() if options.rolling else draw_plan(options.seed, has_disks=has_disks)
    store_limit = None
    if options.store_limit is not None:
        if options.store_limit < 1 or options.memory or options.rolling:
            raise CheckError("--store-limit must be positive, and cannot be used with --memory or --rolling")
        store_limit = options.store_limit << 20
        plan = kills_and_replacements(options.seed)
    calm_seconds = 0.0 if options.busy else CALM_SECONDS
    await run(
        folder,
        rounds.take(plan),
        has_disks=has_disks,
        calm_seconds=calm_seconds,
        seed=options.seed,
        store_limit=store_limit,
    )
