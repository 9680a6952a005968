"""Three nodes with a large state work while followers are killed. Measures how long commands wait.

Clients overwrite values at a bounded rate, each its own, and each node takes snapshots. A round kills a
follower and starts it with an empty directory. It is then a learner and gets everything from the leader. The
round kills it again and gives its old directory back, because a learner has no vote: with two learners, one
more failure would stop the cluster.

`seconds.csv` gets a line each second, and the screen one every ten seconds. The test fails if an acknowledged
command is missing, if the nodes applied different commands or another order, or if a live node was considered
dead.

On a busy machine, all figures include the time for which a process waits for a processor. The report separates
this time for the longest stall of an event loop. This, and the memory, needs Linux. A node takes up to
three times the size of its state: for the state, the bytes of the next snapshot and the entries kept after it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import csv
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import cycle, repeat
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from casty import DistributedActorSystem
from casty.errors import CastyError
from stress.load.node import sequence_of
from stress.measures import StallMonitor
from stress.nodes import POLL_SECONDS, CheckError, Nodes, retry
from stress.rounds import Rounds

SECONDS = 300

NAMES = ("n1", "n2", "n3")
NODE_COLUMNS = ("stall_ms", "queued_ms", "memory_mb", "snapshot_s", "applied", "leader")
"""The columns of each node in `seconds.csv`."""

FILL_BYTES = 4 << 20
"""The size of a command while the state is created."""

CATCH_UP_SECONDS = 300.0
ASK_SECONDS = 10.0
FIGURES_SECONDS = 1.0
"""The time limits for answers to commands and to requests for figures."""

_SUSPECTED = re.compile(r"([\d.]+) \w+ (?:node|lost node) (n\d)(?: has been silent.*)?(?: \(.*)?$")
_ELECTED = re.compile(r"([\d.]+) \w+ .*(stepping down|leading) in term")


class Round(NamedTuple):
    """Two kills of a follower, each after `pause` seconds."""

    follower: str
    pause: float

    def __str__(self) -> str:
        return f"kill {self.follower} twice, each time after {self.pause:.2f} s"


class Outage(NamedTuple):
    """From the kill of a node until it had caught up again, in seconds since 1970."""

    name: str
    began: float
    ended: float


def draw_plan(seed: int, pause: float = 30.0) -> tuple[str, Iterator[Round]]:
    """The leader, and rounds without end. `pause` is the mean time before a kill."""
    rng = Random(seed)
    leader, *followers = rng.sample(NAMES, len(NAMES))
    return leader, (Round(name, pause * rng.uniform(0.75, 1.25)) for name in cycle(followers))


async def start_node(nodes: Nodes, name: str, options: argparse.Namespace) -> None:
    """Starts a process. The nodes take their first snapshots at different times."""
    every = options.snapshot_seconds
    await nodes.start(
        name,
        {
            "values": options.values,
            "value_bytes": options.value_bytes,
            "snapshots": [every * (NAMES.index(name) + 1) / len(NAMES), every],
            "stacks": options.stacks,
        },
        disk_rate=options.disk * 1e6,
        snapshot_every=options.snapshot_commands or None,
        kept_entries=options.kept_entries,
    )


class Cluster:
    """The three processes, and a client with connections to all of them."""

    def __init__(
        self, nodes: Nodes, client: DistributedActorSystem, leader: str, options: argparse.Namespace
    ) -> None:
        self.nodes = nodes
        self.leader = leader
        """The node that gets the commands."""
        self.outages: list[Outage] = []
        self._client = client
        self._options = options

    async def ask(self, name: str, op: str, **request: object) -> Any:
        """The answer of the node, or None."""
        seconds = FIGURES_SECONDS if op == "figures" else ASK_SECONDS
        try:
            return await self._client.ref("store", node=name).ask({"op": op, **request}, timeout=seconds)
        except CastyError:
            return None

    async def round(self, planned: Round) -> None:
        """Restarts the follower with an empty directory, and then with its old one."""
        name = planned.follower
        home, kept = self.nodes.folder / name, self.nodes.folder / f"{name}-kept"
        for directory in ("an empty", "its old"):
            await asyncio.sleep(planned.pause)
            killed = time.time()
            await self.nodes.end([name])
            if kept.exists():
                await asyncio.to_thread(shutil.rmtree, home)
                kept.rename(home)
            else:
                home.rename(kept)
            await start_node(self.nodes, name, self._options)
            seconds = await self.catch_up(name)
            self.outages.append(Outage(name, killed, time.time()))
            print(f"    {name}, restarted with {directory} directory, caught up in {seconds:.1f} s", flush=True)

    async def catch_up(self, name: str) -> float:
        """Waits until the node has applied all that any node has applied now. Returns the seconds."""
        began, wanted = time.monotonic(), max([(await self.nodes.report(each))["applied"] for each in NAMES])
        while (await self.nodes.report(name))["applied"] < wanted:
            if time.monotonic() > began + CATCH_UP_SECONDS:
                raise CheckError(f"{name} does not catch up with entry {wanted}")
            await asyncio.sleep(POLL_SECONDS)
        return time.monotonic() - began

    async def final_states(self) -> dict[str, Any]:
        """The answers of all nodes to `check`, when they have applied the same entries. The load has ended."""
        async with asyncio.timeout(CATCH_UP_SECONDS):
            while True:
                answers = {name: await self.ask(name, "check") for name in NAMES}
                if all(answers.values()) and len({answer["applied"] for answer in answers.values()}) == 1:
                    return answers
                await asyncio.sleep(POLL_SECONDS)


class Load:
    """Clients that overwrite values, each its own, one command at a time, at a bounded total rate."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.acknowledged = [0] * options.values
        """By value, the last acknowledged sequence number."""
        self.outcomes: Counter[str] = Counter()
        self.times: list[float] = []
        """The latencies since `Record` last took them."""
        self.is_over = False
        self._cluster = cluster
        self._options = options
        self._rng = Random(options.seed)
        self._rest = self._rng.randbytes(options.value_bytes - 8)
        self._sequence = 0

    async def fill(self) -> None:
        """Writes all values once."""
        step = max(1, FILL_BYTES // self._options.value_bytes)
        parts = iter(range(0, self._options.values, step))

        async def lane() -> None:
            for first in parts:
                while not await self._put(first, min(step, self._options.values - first)):
                    await asyncio.sleep(0.05)

        await asyncio.gather(*(lane() for _ in range(8)))
        self.times.clear()
        self.outcomes.clear()

    async def client(self, number: int) -> None:
        """Overwrites every n-th value, from `number` on, until the end; n is the number of clients."""
        pause = self._options.clients / self._options.rate
        due = time.monotonic() + pause * self._rng.random()
        own = range(number, self._options.values, self._options.clients)
        while not self.is_over:
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            due = max(due + pause, time.monotonic())
            await self._put(self._rng.choice(own), 1)

    async def _put(self, first: int, count: int) -> bool:
        self._sequence += 1
        sequence, value = self._sequence, self._sequence.to_bytes(8) + self._rest
        began, leader = time.monotonic(), self._cluster.leader
        outcome = await self._cluster.ask(leader, "put", first=first, count=count, value=value) or "no answer"
        self.outcomes[outcome] += 1
        if outcome == "ok":
            self.times.append(time.monotonic() - began)
            self.acknowledged[first : first + count] = [sequence] * count
        elif outcome in ("not the leader", "no answer") and leader == self._cluster.leader:
            self._cluster.leader = NAMES[NAMES.index(leader) - 1]
        return bool(outcome == "ok")


class Record:
    """Writes the figures of each second to a file, prints a line every ten seconds, and keeps the worst."""

    def __init__(self, cluster: Cluster, load: Load, monitor: StallMonitor) -> None:
        self.worst = {"commit": 0.0, "stall": 0.0, "own stall": 0.0, "memory": 0.0, "client stall": 0.0}
        self.times: list[float] = []
        self.snapshots: list[float] = []
        self._cluster = cluster
        self._load = load
        self._monitor = monitor

    async def run(self) -> None:
        began = time.monotonic()
        columns = ["second", "commits", "p50_ms", "p99_ms", "worst_ms", "client_stall_ms", "disk_mb"]
        columns += [f"{name}_{column}" for name in NAMES for column in NODE_COLUMNS]
        with (self._cluster.nodes.folder / "seconds.csv").open("w", buffering=1, encoding="utf-8") as file:
            rows = csv.writer(file)
            rows.writerow(columns)
            for second in range(1, 1 << 30):
                await asyncio.sleep(max(0.0, began + second - time.monotonic()))
                row = [second, *self._commits(), *await self._nodes()]
                rows.writerow(row)
                if second % 10 == 0:
                    print(self._line(second), flush=True)

    def _commits(self) -> list[float]:
        times, self._load.times = sorted(self._load.times), []
        self.times += times
        stall, _ = self._monitor.take()
        self._note("client stall", stall)
        disk = _size(self._cluster.nodes.folder) >> 20
        self._note("commit", _quantile(times, 1))
        return [len(times), *(_ms(_quantile(times, part)) for part in (0.5, 0.99, 1)), _ms(stall), disk]

    async def _nodes(self) -> list[object]:
        answers = await asyncio.gather(*(self._cluster.ask(name, "figures") for name in NAMES))
        row: list[object] = []
        for figures in answers:
            if figures is None:
                row += [""] * len(NODE_COLUMNS)
                continue
            self._note("stall", figures["stall"])
            self._note("own stall", figures["stall"] - figures["queued"])
            self._note("memory", figures["memory"])
            self.snapshots += figures["snapshots"]
            taken = " ".join(f"{seconds:.1f}" for seconds in figures["snapshots"])
            row += [_ms(figures["stall"]), _ms(figures["queued"]), figures["memory"] >> 20, taken]
            row += [figures["applied"], figures["leader"]]
        return row

    def summarise(self) -> None:
        """Prints the results of the whole run."""
        times = sorted(self.times)
        p50, p99, worst = (_ms(_quantile(times, part)) for part in (0.5, 0.99, 1))
        print(f"\ncommits            {len(times):,}: p50 {p50} ms, p99 {p99} ms, worst {worst} ms")
        print(f"outcomes           {dict(self._load.outcomes)}")
        stall, own, clients = (_ms(self.worst[what]) for what in ("stall", "own stall", "client stall"))
        print(
            f"longest stall      {stall} ms, and {own} ms without waiting for a processor; clients {clients} ms"
        )
        longest = max(self.snapshots, default=0.0)
        print(f"snapshots          {len(self.snapshots)}, the longest in {longest:.1f} s")
        print(f"memory of a node   {int(self.worst['memory']) >> 20:,} MiB at most")

    def _note(self, what: str, value: float) -> None:
        self.worst[what] = max(self.worst[what], value)

    def _line(self, second: int) -> str:
        commit, stall, own = (_ms(self.worst[what]) for what in ("commit", "stall", "own stall"))
        return (
            f"{second:>5} s  {len(self.times):>8,} commits, worst {commit:,} ms; longest stall {stall:,} ms, "
            f"{own:,} without waiting for a processor; {len(self.snapshots)} snapshots; "
            f"{dict(self._load.outcomes)}"
        )


def _size(folder: Path) -> int:
    """The size of all files in the folder. Ignores files that disappear."""
    size = 0
    for directory, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                size += os.stat(os.path.join(directory, name)).st_size
    return size


def _ms(seconds: float) -> int:
    return round(seconds * 1000)


def _quantile(ordered: list[float], part: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * part))] if ordered else 0.0


def false_suspicions(folder: Path, outages: Sequence[Outage], since: float) -> list[str]:
    """The log lines that call a live node silent or lost, or that show a new leader."""

    def was_down(name: str, moment: float) -> bool:
        """The others may notice an outage a second after its end."""
        return any(each.name == name and each.began <= moment <= each.ended + 1 for each in outages)

    found: list[str] = []
    for name in NAMES:
        for text in (folder / f"{name}.log").read_text(encoding="utf-8").splitlines():
            lost, elected = _SUSPECTED.match(text), _ELECTED.match(text)
            if lost and float(lost[1]) > since and not was_down(lost[2], float(lost[1])):
                found.append(f"{name}: {text}")
            if elected and float(elected[1]) > since:
                found.append(f"{name}: {text}")
    return found


def differences(answers: dict[str, Any], acknowledged: Sequence[int]) -> list[str]:
    """Lost acknowledged commands, and differences between the final states of the nodes."""
    found: list[str] = []
    if len({tuple(answer["state"]) for answer in answers.values()}) != 1:
        found.append(f"the states differ: { ({name: answer['state'] for name, answer in answers.items()}) }")
    for name, answer in answers.items():
        numbers = [
            sequence_of(answer["sequences"][at : at + 8]) for at in range(0, len(answer["sequences"]), 8)
        ]
        lost = sum(have < said for have, said in zip(numbers, acknowledged, strict=True))
        if lost:
            found.append(f"{name} lacks {lost} commands that were acknowledged")
    return found


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--state", type=int, default=100, metavar="MB", help="size of the state (100)")
    add("--value-bytes", type=int, default=4096, help="size of a value and of a command (4096)")
    add("--clients", type=int, default=32, help="most concurrent commands (32)")
    add("--rate", type=float, default=300, help="most commands per second (300)")
    add("--snapshot-seconds", type=float, default=60, help="time between a node's snapshots (60; 0: none)")
    add("--snapshot-commands", type=int, default=0, help="also after this many commands (0: never)")
    add("--kept-entries", type=int, default=0, help="after a snapshot (0: a restarted node needs the snapshot)")
    add("--pause", type=float, default=30, help="mean seconds before a kill (30)")
    add("--no-kills", dest="kills", action="store_false", help="kill no node: the rounds only wait")
    add("--disk", type=float, default=0, metavar="MB", help="limit of each node's disk per second")
    add("--stacks", type=float, default=0, metavar="SECONDS", help="log the stacks after such a long stall")


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Runs the workload. Raises CheckError."""
    # For the nodes: see casty/docs/guides/large-state.md.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    options.values = options.state * 1_000_000 // options.value_bytes
    leader, plan = draw_plan(options.seed, options.pause)
    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(Nodes("load", folder))
        for name in NAMES:
            await start_node(nodes, name, options)
        client = await stack.enter_async_context(nodes.client())
        await retry(lambda: client.transfer_leadership(leader))
        cluster = Cluster(nodes, client, leader, options)
        load, monitor, began = Load(cluster, options), StallMonitor(), time.monotonic()
        print(f"{leader} leads; filling {options.state:,} MB of state", flush=True)
        await load.fill()
        print(f"filled in {time.monotonic() - began:.0f} s; the measurement starts", flush=True)
        since, record = time.time(), Record(cluster, load, monitor)
        async with asyncio.TaskGroup() as group:  # a failure in it ends the run
            tasks = [group.create_task(each) for each in (monitor.run(), record.run())]
            clients = [group.create_task(load.client(number)) for number in range(options.clients)]
            if options.kills:
                for planned in rounds.take(plan):
                    await cluster.round(planned)
            else:
                for _ in rounds.take(repeat("no fault")):
                    await asyncio.sleep(options.pause)
            load.is_over = True
            await asyncio.wait(clients)
            for task in tasks:
                task.cancel()
        record.summarise()
        suspicions = false_suspicions(folder, cluster.outages, since)
        violations = differences(await cluster.final_states(), load.acknowledged)
        await nodes.end(NAMES, gracefully=True)
    print(f"false suspicions   {len(suspicions)}")
    if violations := violations + ([] if options.busy else suspicions):
        raise CheckError("\n".join(violations))
