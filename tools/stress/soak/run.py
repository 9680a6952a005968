"""Every feature runs under membership changes, full disks and overlapping faults, and memory must level off.

Three voters, at times a learner, and a non-member host run with TLS and an archive. A client executes commands
and follows the log. It calls replicated actors that use a table, an index, sends, timers and jobs, and reads
them from followers and from a change feed. It also runs workflows, holds leases, and calls distributed actors
and a singleton. Every node publishes and subscribes on a topic.

Each round may replace a voter, or add or remove a learner. Meanwhile, up to three nodes are killed, shut down,
paused or cut off, or their disks are slow or full. The test fails if

- an acknowledged call is lost or takes effect twice, or one that reported no effect has one;
- a send, a timer or a job of an acknowledged call does not arrive exactly once;
- members apply different commands, or a query, the index or the log's reader disagrees with the answers;
- an actor's instance answers again after its successor has, or a fencing token falls;
- a subscriber gets a message twice, skips one without any gap, falls behind, or sees the wrong names;
- a call fails with an error that no fault explains, or a feature does not recover after a round;
- a call fails at all, such as by a timeout, between that recovery and the next round;
- the archive does not pass `casty backup verify`;
- the memory, objects, tasks or open files of the processes that never restart still grow in the second half.

Buffers take about 15 minutes to fill, so a run that is shorter than 30 minutes only reports the memory.
Before a release, run it with `--seconds 3600` on an idle machine, because the memory follows the highest rate
of calls so far. It needs Linux with user namespaces.
"""

import argparse
import asyncio
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, closing
from functools import partial
from itertools import batched, combinations
from pathlib import Path
from typing import Any, Final

from casty import TLS, DistributedActorSystem, connect
from stress.nodes import CheckError, Nodes, polls, retry, until_answered
from stress.rounds import Rounds
from stress.soak import disks
from stress.soak.app import Read, Total
from stress.soak.links import Links
from stress.soak.node import usage
from stress.soak.plan import FOUNDERS, HOST, NAMES, SURVIVORS, Fault, Kind, Round, draw_plan
from stress.soak.traffic import Traffic

WARM_UP_SECONDS: Final = 900

LAG_MAX: Final = 5
"""How many messages of a topic may be on their way while the nodes are asked for their reports in turn."""

ALLOWED_GROWTH: Final = {"KiB": 4 << 10, "objects": 50_000, "tasks": 10, "files": 10}
"""How far a median may rise from the third quarter of the rounds to the fourth."""


class Cluster:
    """The node processes, behind their proxies and on their own disks."""

    def __init__(self, nodes: Nodes, links: Links) -> None:
        self.members = set(FOUNDERS)
        self._nodes = nodes
        self._links = links
        self._folder = nodes.folder
        self._founders = set(FOUNDERS)

    @property
    def seeds(self) -> list[str]:
        return [self._links.addresses[name] for name in sorted(FOUNDERS)]

    def tls_files(self, name: str) -> list[str]:
        return [str(self._folder / "tls" / file) for file in (f"{name}.pem", f"{name}.key", "ca.pem")]

    async def start(self, name: str) -> None:
        options: dict[str, object] = {"member": False, "persistence_dir": None}
        if name != HOST:
            options = {
                "persistence_dir": str(self._folder / name / "data"),
                "join_only": name not in self._founders,
                "archive": str(self._folder / "archive"),
                "snapshot_every": 3000,
                "kept_entries": 300,
                "erase_every": 600,
                "max_store_size": 1 << 20 if name in ("n2", "n4") else None,  # these read from their disks
            }
        await self._nodes.start(
            name,
            {"is_member": name != HOST},
            seeds=self.seeds,
            advertise=self._links.addresses[name],
            tls=self.tls_files(name),
            **options,
        )

    async def run_round(self, planned: Round, operator: DistributedActorSystem) -> None:
        """Change the membership during the faults, and return once both are over."""
        for name in sorted(planned.add | planned.learn):
            await self.start(name)
        change = partial(
            operator.change_members, planned.add, planned.remove, learners=planned.learn, timeout=10
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(retry(change))
            for fault in planned.faults:
                group.create_task(self._inject(fault))
        await retry(change)  # a node with no data yet restarts with a new storage id (STORE-20)
        self.members -= planned.remove
        self.members |= planned.add | planned.learn
        self._founders -= planned.remove
        await self._nodes.end(planned.remove, gracefully=True)
        for name in planned.remove:
            shutil.rmtree(self._folder / name / "data")
        if planned.leader is not None:
            await retry(partial(operator.transfer_leadership, planned.leader))

    async def _inject(self, fault: Fault) -> None:
        await asyncio.sleep(fault.after)
        name = fault.node
        match fault.kind:
            case Kind.KILL | Kind.SHUT_DOWN:
                await self._nodes.end([name], gracefully=fault.kind is Kind.SHUT_DOWN)
                await asyncio.sleep(fault.lasts)
                await self.start(name)
            case Kind.PAUSE:
                self._nodes.running[name].signal(signal.SIGSTOP)
                await asyncio.sleep(fault.lasts)
                self._nodes.running[name].signal(signal.SIGCONT)
            case Kind.CUT_OFF:
                with self._links.cut_off(name):
                    await asyncio.sleep(fault.lasts)
            case Kind.SLOW_DISK:
                await self._nodes.report(name, sync_delay=0.3)
                await asyncio.sleep(fault.lasts)
                await self._nodes.report(name)
            case Kind.FULL_DISK:
                with disks.filled(self._folder / name):
                    await asyncio.sleep(fault.lasts)

    async def wait_for_recovery(self, traffic: Traffic) -> dict[str, Any]:
        """Wait until every lane has new answers and every node is well, and return the nodes' reports."""
        before = traffic.answers.copy()
        problems: list[str] = []
        async for _ in polls(lambda: f"all faults are over, but {'; '.join(problems)}"):
            problems[:] = [f"{lane} is stuck" for lane in before if traffic.answers[lane] < before[lane] + 2]
            if not problems:
                reports = await self.reports()
                problems.extend(pending_problems(reports))
                if not problems:
                    break
        return reports

    async def stay_calm(self, traffic: Traffic) -> dict[str, Any]:
        """Let every lane make calls that must succeed, and return the nodes' reports."""
        traffic.is_calm = True
        reports = await self.wait_for_recovery(traffic)
        traffic.is_calm = False
        async for _ in polls(lambda: f"{traffic.calm_calls} calls hang without a fault"):
            if not traffic.calm_calls:
                break
        return reports

    async def reports(self) -> dict[str, Any]:
        return {name: await self._nodes.report(name) for name in (*sorted(self.members), HOST)}


def pending_problems(reports: dict[str, Any]) -> list[str]:
    """Describe what the nodes have yet to recover from. Raise CheckError if waiting cannot help."""
    problems: list[str] = []
    for name, report in reports.items():
        if report["repeated"]:
            raise CheckError(f"the subscriber on {name} got messages again: {report['repeated']}")
        if not report["is_ready"]:
            problems.append(f"{name} is not ready")
        if report["skipped"]:
            problems.append(f"the subscriber on {name} has no gap for {report['skipped']}")
        for source, own in reports.items():
            newest = own["received"].get(own["publisher"], 0)
            if report["received"].get(own["publisher"], -LAG_MAX) <= newest - LAG_MAX or not newest:
                problems.append(f"the subscriber on {name} lacks the recent messages of {source}")
        if report["present"] != sorted(reports):
            problems.append(f"{name} sees {report['present']} present")
    checksums = {name: dict(report["checksums"]) for name, report in reports.items() if name != HOST}
    for first, second in combinations(checksums, 2):
        shared = checksums[first].keys() & checksums[second].keys()
        if any(checksums[first][number] != checksums[second][number] for number in shared):
            raise CheckError(f"{first} and {second} have applied different commands")
        if not shared:
            problems.append(f"{first} and {second} are far apart in the log")
    return problems


def quarters(samples: Sequence[dict[str, int]], resource: str) -> list[float]:
    """Split a process's usage samples into four periods, and return each period's median of `resource`."""
    parts = batched(samples, -(-len(samples) // 4))
    return [statistics.median(sample[resource] for sample in part) for part in parts]


def leaks(samples: Sequence[dict[str, int]]) -> list[str]:
    """Return the resources whose use has not leveled off in one process's samples."""
    medians = {resource: quarters(samples, resource) for resource in ALLOWED_GROWTH}
    return [each for each, (*_, third, fourth) in medians.items() if fourth - third > ALLOWED_GROWTH[each]]


async def _scrape(address: str) -> None:
    host, _, port = address.rpartition(":")
    for path in ("/metrics", "/cluster", "/traffic", "/busy"):
        reader, writer = await asyncio.open_connection(host, int(port))
        with closing(writer):
            writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            response = await reader.read()
        if response.split()[1:2] != [b"200"]:
            raise CheckError(f"{path} answered {response[:200]!r}")


def _casty(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", "casty", *arguments], capture_output=True, encoding="utf-8")
    if done.returncode:
        raise CheckError(
            f"`casty {arguments[0]}` exited with status {done.returncode}: {done.stdout}{done.stderr}"
        )


async def _audit(cluster: Cluster, traffic: Traffic) -> None:
    found: list[str] = []
    async for _ in polls(lambda: "\n".join(found[:20])):
        found[:] = await traffic.actor_differences()
        for name, report in (await cluster.reports()).items():
            if name != HOST:
                found.extend(f"{name}: {text}" for text in traffic.log_differences(report["counts"]))
        if not found:
            return


async def run(folder: Path, plan: Iterable[Round]) -> None:
    """Form a cluster, run the plan under traffic, and audit the results. Raise CheckError on failure."""
    # The nodes run as in casty/docs/deploy. Otherwise, one heap after another would keep the megabytes that its
    # thread has freed after a snapshot or an upload, which looks like a leak.
    os.environ["MALLOC_ARENA_MAX"] = "2"
    (folder / "archive").mkdir()
    _casty("certificates", "issue", folder / "tls", "--member", *NAMES, HOST, "operator", "--client", "client")
    samples = defaultdict[str, list[dict[str, int]]](list)
    faults = Counter[str]()
    began = time.monotonic()
    async with AsyncExitStack() as stack:
        stack.enter_context(disks.mounted(folder / name for name in NAMES))
        nodes = await stack.enter_async_context(Nodes("soak", folder))
        links = stack.enter_context(closing(Links(nodes)))
        for name in (*NAMES, HOST):
            await links.listen(name)
        cluster = Cluster(nodes, links)
        await asyncio.gather(*map(cluster.start, (*sorted(FOUNDERS), HOST)))
        tls = TLS(*cluster.tls_files("operator"))
        operator = DistributedActorSystem(
            "127.0.0.1", 0, cluster.seeds, node_id="operator", cluster=folder.name, member=False, tls=tls
        )
        await stack.enter_async_context(operator)
        tls = TLS(*cluster.tls_files("client"))
        new_client = partial(connect, cluster.seeds, cluster=folder.name, tls=tls, reads="followers")
        traffic = Traffic(await stack.enter_async_context(new_client()), operator, cluster.members)
        async with asyncio.TaskGroup() as group:
            group.create_task(traffic.run())
            await asyncio.sleep(0)
            await cluster.wait_for_recovery(traffic)
            for planned in plan:
                await cluster.run_round(planned, operator)
                await cluster.wait_for_recovery(traffic)
                reports = await cluster.stay_calm(traffic)
                await _scrape(reports[SURVIVORS[0]]["http"])
                async with new_client() as visitor:  # a member must also forget the clients that have left
                    await until_answered(partial(visitor.ref("total/main", Total).ask, Read()))
                faults.update(fault.kind for fault in planned.faults)
                usages = {name: reports[name]["usage"] for name in SURVIVORS} | {"client": usage()}
                if len(cluster.members) == len(FOUNDERS):  # a learner's connections would look like a leak
                    for name, each in usages.items():
                        samples[name].append(each)
                memory = ", ".join(f"{name} {each['KiB'] >> 10} MiB" for name, each in usages.items())
                print(f"    {time.monotonic() - began:.0f} s, {traffic.answers.total():,} answers; {memory}")
            traffic.is_stopping = True
        await _audit(cluster, traffic)
        topic = (await nodes.report(HOST))["topic"]
        await nodes.end(list(nodes.running), gracefully=True)
    _casty("backup", "verify", folder / "archive")
    for title, counts in {
        "faults": faults,
        "answers": traffic.answers,
        "errors": traffic.errors,
        HOST: topic,
    }.items():
        print(f"{title}: {', '.join(f'{name} {count:,}' for name, count in counts.items())}")
    _check_usage(samples, has_warmed_up=time.monotonic() - began > 2 * WARM_UP_SECONDS)


def _check_usage(samples: dict[str, list[dict[str, int]]], *, has_warmed_up: bool) -> None:
    for name, each in samples.items():
        medians = (f"{resource} {[*map(round, quarters(each, resource))]}" for resource in ALLOWED_GROWTH)
        print(f"{name} by quarter: {', '.join(medians)}")
    if has_warmed_up:
        growing = {name: found for name, each in samples.items() if (found := leaks(each))}
        if growing:
            raise CheckError(f"these have not leveled off: {growing}")


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add nothing, because the soak has only the options of every fault plan."""


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Run the workload with the options from the command line. Raise CheckError on failure."""
    await run(folder, rounds.take(draw_plan(options.seed)))
