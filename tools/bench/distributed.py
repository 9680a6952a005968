"""Benchmarks of distributed actors: their spread over hosts, and their use of cores.

Each measurement starts a new cluster with one member. The hosts are non-member nodes in processes of their own,
and the caller is a non-member node in this process. `main` runs the member or a host.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import cycle, islice
from typing import Any, Final, NamedTuple

from child import Child, read_line, start

from bench.replicated import report_of
from bench.results import Figure
from bench.systems import CASTY, variables_of
from casty import Actor, ActorRef, Context, DistributedActorSystem
from casty.cli.console import program
from casty.cluster.system import parts_of
from casty.node.endpoint import TICK_SECONDS
from casty.replicated.protocol.shard_table import SHARDS
from casty.types import Lease

WORKLOADS: Final = ("spread", "scaling")
"""The parts of this group that `--only` can select."""

ASKS_PER_ROUND: Final = 1000
IN_FLIGHT: Final = 64
HANDLER_SECONDS: Final = 0.001
TIMEOUT_SECONDS: Final = 120.0

LEASE_SECONDS: Final = 3600.0
"""The duration of the hosts' leases. No renewal falls into a run, so any new log entry is due to the calls."""


class Keyed(Actor[float]):
    """A distributed actor that computes for the requested CPU time, in seconds, and then replies."""

    def __init__(self, key: str, lease: Lease) -> None:
        self.key = key
        self.lease = lease

    async def receive(self, msg: float, ctx: Context[float]) -> None:
        if msg:
            end = time.thread_time() + msg
            while time.thread_time() < end:
                pass
        ctx.reply(None)


class Cluster(NamedTuple):
    """A member and some hosts in subprocesses, and the node in this process that calls them."""

    member: Child
    hosts: list[Child]
    caller: DistributedActorSystem

    def refs(self, name: str, count: int) -> list[ActorRef[float]]:
        """Return refs to `count` distributed actors of the type `name`."""
        return [self.caller.ref(f"{name}/{number}", Keyed) for number in range(count)]

    async def reports(self) -> list[dict[str, Any]]:
        return [await host.command("report") for host in self.hosts]

    async def commit_index(self) -> int:
        return int((await self.member.command("report"))["commit"])

    async def settled_commit_index(self) -> int:
        """Return the commit index once the one-time entries of a new cluster have been written."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                index = await self.commit_index()
                await asyncio.sleep(2 * TICK_SECONDS)
                if await self.commit_index() == index:
                    return index

    async def is_balanced(self, names: Iterable[str]) -> bool:
        """Return whether the hosts have divided all keys of these distributed actor types evenly.

        Keys are assigned in groups called shards, and the hosts' numbers of shards may differ by one.
        """
        reports = await self.reports()
        for name in names:
            shards = [report["hosting"][name]["shards"] for report in reports if name in report["hosting"]]
            if sum(shards) != SHARDS or max(shards) - min(shards) > 1:
                return False
        return True


@asynccontextmanager
async def cluster_with(*hosted_types: Sequence[str]) -> AsyncIterator[Cluster]:
    """Yield a cluster with one host per argument, which lists the distributed actor types that it runs.

    First wait until the hosts have divided each type's keys evenly.
    """
    script = f"from {__name__} import main; main()"
    variables = variables_of(CASTY)
    async with AsyncExitStack() as stack:
        member = await stack.enter_async_context(await start("-c", script, "member", variables=variables))
        hosts: list[Child] = []
        for number, names in enumerate(hosted_types, 1):
            host = await start("-c", script, f"host{number}", member.listen, *names, variables=variables)
            hosts.append(await stack.enter_async_context(host))
        caller = DistributedActorSystem("127.0.0.1", 0, [member.listen], member=False)
        cluster = Cluster(member, hosts, await stack.enter_async_context(caller))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not await cluster.is_balanced({name for names in hosted_types for name in names}):
                await asyncio.sleep(0.05)
        yield cluster


async def ask_each(refs: Iterable[ActorRef[float]], in_flight: int, handler_seconds: float = 0.0) -> None:
    """Ask each ref once, with at most `in_flight` calls at a time."""
    remaining = iter(refs)

    async def ask_remaining() -> None:
        for ref in remaining:
            await ref.ask(handler_seconds, timeout=TIMEOUT_SECONDS)

    await asyncio.gather(*(ask_remaining() for _ in range(in_flight)))


async def spread(count: int) -> list[Figure]:
    """Start `count` actors on three hosts, and measure their distribution, memory and log entries."""
    async with cluster_with(["room"], ["room"], ["room"]) as cluster:
        await ask_each([cluster.caller.ref("room/0", Keyed)], 1)  # opens the caller's session
        first_index = await cluster.settled_commit_index()
        await ask_each((cluster.caller.ref(f"room/{number}", Keyed) for number in range(count)), IN_FLIGHT)
        entries = await cluster.commit_index() - first_index
        reports = await cluster.reports()
    running = [report["hosting"]["room"]["actors"] for report in reports]
    if sum(running) != count:
        raise RuntimeError(f"{count:,} actors were started, but the hosts run {running}")
    deviation = max(abs(actors / statistics.mean(running) - 1) for actors in running)
    peak = max(report["peak"] for report in reports)
    return [
        Figure(f"{count:,} activations: log entries", entries, 0, ""),
        Figure(f"{count:,} actors on three hosts: deviation from an even split", 100 * deviation, 5, "%"),
        Figure(f"{count:,} actors on three hosts: peak memory of a host", peak / 1e6, 200, "MB"),
    ]


async def scaling(rounds: int) -> list[Figure]:
    """Compare the throughput of CPU-bound handlers on two hosts with that on one. This needs two idle cores."""
    async with cluster_with(["single", "double"], ["double"]) as cluster:
        single = cluster.refs("single", SHARDS)
        double = cluster.refs("double", SHARDS)
        await ask_each([*single, *double], IN_FLIGHT)

        async def seconds(refs: list[ActorRef[float]]) -> float:
            began = time.perf_counter()
            await ask_each(islice(cycle(refs), ASKS_PER_ROUND), IN_FLIGHT, HANDLER_SECONDS)
            return time.perf_counter() - began

        ratios = [await seconds(single) / await seconds(double) for _ in range(rounds)]
    title = "handlers of 1 ms: throughput of two hosts against one"
    return [Figure(title, statistics.median(ratios), 1.5, "×", is_minimum=True)]


async def measure(workloads: Collection[str], actors: int, rounds: int, show: Callable[[Figure], None]) -> None:
    """Run the named benchmark workloads, and call `show` with each resulting figure.

    The workload "spread" starts as many actors as `actors` says. "scaling" reports the median of `rounds`
    repetitions.
    """
    measurements: dict[str, Callable[[], Awaitable[list[Figure]]]] = {
        "spread": lambda: spread(actors),
        "scaling": lambda: scaling(rounds),
    }
    for name, measurement in measurements.items():
        if name in workloads:
            for figure in await measurement():
                show(figure)


async def _answer_reports(system: DistributedActorSystem) -> None:
    """Print the node's address, and then its statistics as JSON for each line of standard input."""
    parts = parts_of(system)
    print(system.listen, flush=True)
    while await read_line():
        raft = parts.raft_host.raft
        report = report_of(system)
        report["hosting"] = parts.hosting()
        report["commit"] = raft.status().commit_index if raft is not None else None
        print(json.dumps(report), flush=True)


async def _run_member() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with DistributedActorSystem("127.0.0.1", 0, [], 1, persistence_dir=folder) as system:
            await _answer_reports(system)


async def _run_host(node_id: str, seed: str, *names: str) -> None:
    system = DistributedActorSystem("127.0.0.1", 0, [seed], node_id=node_id, member=False)
    for name in names:
        system.distribute(name, Keyed, duration=LEASE_SECONDS)
    async with system:
        await _answer_reports(system)


@program
def main() -> int:
    """Run the member, or the host whose node id, seed and type names are on the command line."""
    arguments = sys.argv[1:]
    asyncio.run(_run_member() if arguments == ["member"] else _run_host(*arguments))
    return 0
