#!/usr/bin/env python3
"""Load test: three nodes with a large state, while followers are killed. Measures how long commands wait.

    tools/dev run python tools/soak.py --minutes 20 --state 1000      1 GB of state
    tools/dev run python tools/soak.py --minutes 1 --state 50         a short test

Clients overwrite values at a bounded rate, each its own, and each node takes snapshots. The test kills each
follower in turn and starts it with an empty directory. It is then a learner and gets everything from the
leader. The test kills it again and gives its old directory back, because a learner has no vote: with two
learners, one more failure would stop the cluster.

`seconds.csv` gets a line each second, and the screen one every ten seconds. The exit status is 1 if an
acknowledged command is missing, if the nodes applied different commands or another order, or if a live node was
considered dead.

On a busy machine, all figures include the time for which a process waits for a processor. The report separates
this time for the longest stall of an event loop. This, and the memory, needs Linux. A node takes up to
three times the size of its state: for the state, the bytes of the next snapshot and the entries kept after it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import csv
import itertools
import json
import os
import random
import re
import shutil
import sys
import tempfile
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from child import Child, start
from soak_node import Settings, StallMonitor, sequence_of

from casty import DistributedActorSystem
from casty.errors import CastyError
from casty_console import program

NAMES = ("n1", "n2", "n3")
NODE_COLUMNS = ("stall_ms", "queued_ms", "memory_mb", "snapshot_s", "applied", "term")
"""The columns of each node in `seconds.csv`."""

FILL_BYTES = 4 << 20
"""The size of a command while the state is created."""

CATCH_UP_SECONDS = 300.0
ASK_SECONDS = 10.0
FIGURES_SECONDS = 1.0
"""The time limits for answers to commands and to requests for figures."""

_GIVEN_UP = re.compile(r"([\d.]+) \w+ (?:node|lost node) (n\d)(?: has been silent.*)?(?: \(.*)?$")
_ELECTED = re.compile(r"([\d.]+) \w+ .*(stepping down|leading) in term")


@dataclass
class Node:
    """A process, with the times when it was killed and when it had caught up again."""

    name: str
    process: Child | None = None
    killed: list[float] = field(default_factory=list[float])
    returned: list[float] = field(default_factory=list[float])

    def was_down(self, moment: float) -> bool:
        """Whether it was down at that time or a second before, because others notice later."""
        return any(
            down <= moment <= back + 1
            for down, back in zip(self.killed, [*self.returned, time.time()], strict=False)
        )


class Cluster:
    """The three processes, and a client with connections to all of them."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.folder = folder
        self.nodes = {name: Node(name) for name in NAMES}
        self.leader = ""
        self._options = options
        self._client: DistributedActorSystem | None = None

    @property
    def seeds(self) -> list[str]:
        return [node.process.listen for node in self.nodes.values() if node.process is not None]

    def client(self) -> DistributedActorSystem:
        """Creates the client. The nodes must run."""
        self._client = DistributedActorSystem("127.0.0.1", 0, self.seeds, 3, node_id="client", member=False)
        return self._client

    async def start(self, name: str) -> None:
        """Starts the process. `catch_up` waits for its state."""
        options, number = self._options, NAMES.index(name)
        settings = Settings(
            name,
            str(self.folder),
            self.seeds,
            options.values,
            options.value_bytes,
            options.snapshot_seconds,
            options.snapshot_seconds * (number + 1) / len(NAMES),
            options.snapshot_commands,
            options.kept_entries,
            int(options.disk * 1e6),
            options.stacks,
        )
        script = str(Path(__file__).with_name("soak_node.py"))
        self.nodes[name].process = await start(script, json.dumps(asdict(settings)))

    async def kill(self, name: str) -> None:
        """Sends SIGKILL."""
        node = self.nodes[name]
        assert node.process is not None, f"{name} does not run"
        node.killed.append(time.time())
        process, node.process = node.process, None
        await process.kill()

    async def ask(self, name: str, op: str, **request: object) -> Any:
        """The answer of the node, or None."""
        assert self._client is not None, "call client() first"
        seconds = FIGURES_SECONDS if op == "figures" else ASK_SECONDS
        try:
            return await self._client.ref(name, "store").ask({"op": op, **request}, timeout=seconds)
        except CastyError:
            return None

    async def find_leader(self) -> str:
        while True:
            for name in NAMES:
                figures = await self.ask(name, "figures")
                if figures is not None and figures["leads"]:
                    self.leader = name
                    return name
            await asyncio.sleep(0.1)

    async def catch_up(self, name: str) -> float:
        """Waits until the node has applied all that the leader has applied now. Returns the seconds."""
        began, wanted = time.monotonic(), (await self.ask(self.leader, "figures"))["applied"]
        async with asyncio.timeout(CATCH_UP_SECONDS):
            while (figures := await self.ask(name, "figures")) is None or figures["applied"] < wanted:
                await asyncio.sleep(0.1)
        self.nodes[name].returned.append(time.time())
        return time.monotonic() - began

    async def stop(self) -> None:
        for node in self.nodes.values():
            if node.process is not None:
                await node.process.stop()


class Load:
    """Clients that overwrite values, each its own, one command at a time, at a bounded total rate."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.acknowledged = [0] * options.values
        """By value, the last acknowledged sequence number."""
        self.outcomes: dict[str, int] = {}
        self.times: list[float] = []
        """The latencies since `Record` last took them."""
        self.is_over = False
        self._cluster = cluster
        self._options = options
        self._rest = random.randbytes(options.value_bytes - 8)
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
        due = time.monotonic() + pause * random.random()
        own = range(number, self._options.values, self._options.clients)
        while not self.is_over:
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            due = max(due + pause, time.monotonic())
            await self._put(random.choice(own), 1)

    async def _put(self, first: int, count: int) -> bool:
        self._sequence += 1
        sequence, value = self._sequence, self._sequence.to_bytes(8) + self._rest
        began = time.monotonic()
        outcome: str | None = await self._cluster.ask(
            self._cluster.leader, "put", first=first, count=count, value=value
        )
        self.outcomes[outcome or "no answer"] = self.outcomes.get(outcome or "no answer", 0) + 1
        if outcome == "ok":
            self.times.append(time.monotonic() - began)
            self.acknowledged[first : first + count] = [sequence] * count
        elif outcome == "not the leader":
            await self._cluster.find_leader()
        return outcome == "ok"


class Record:
    """Writes the figures of each second to a file, prints a line every ten seconds, and keeps the worst
    figures.
    """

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
        with (self._cluster.folder / "seconds.csv").open("w", buffering=1, encoding="utf-8") as file:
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
        disk = _size(self._cluster.folder) >> 20
        if not times:
            return [0, 0, 0, 0, _ms(stall), disk]
        self._note("commit", times[-1])
        return [len(times), *(_ms(_share(times, part)) for part in (0.5, 0.99, 1)), _ms(stall), disk]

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
            row += [figures["applied"], figures["term"]]
        return row

    def summarise(self) -> None:
        """Prints the results of the whole run."""
        times = sorted(self.times)
        p50, p99, worst = (_ms(_share(times, part)) for part in (0.5, 0.99, 1))
        print(f"\ncommits            {len(times):,}: p50 {p50} ms, p99 {p99} ms, worst {worst} ms")
        print(f"outcomes           {self._load.outcomes}")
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
            f"{own:,} without waiting for a processor; {len(self.snapshots)} snapshots; {self._load.outcomes}"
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


def _share(ordered: list[float], part: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * part))]


async def disturb(cluster: Cluster, pause: float, until: float) -> None:
    """Kills the followers in turn, twice each, as the module describes."""
    for name in itertools.cycle(NAMES):
        if name == cluster.leader:
            continue
        if time.monotonic() + 2 * pause >= until:
            return
        home, kept = cluster.folder / name, cluster.folder / f"{name}-kept"
        await asyncio.sleep(pause)
        await cluster.kill(name)
        home.rename(kept)
        await cluster.start(name)
        seconds = await cluster.catch_up(name)
        print(f"        {name}, restarted with an empty directory, caught up in {seconds:.1f} s", flush=True)
        await asyncio.sleep(pause)
        await cluster.kill(name)
        await asyncio.to_thread(shutil.rmtree, home)
        kept.rename(home)
        await cluster.start(name)
        seconds = await cluster.catch_up(name)
        print(f"        {name}, restarted with its old directory, caught up in {seconds:.1f} s", flush=True)


def given_up(nodes: dict[str, Node], folder: Path, since: float) -> list[str]:
    """The log lines that call a live node silent or lost, or that show a new leader."""
    found: list[str] = []
    for name in nodes:
        for text in (folder / f"{name}.log").read_text(encoding="utf-8").splitlines():
            lost, elected = _GIVEN_UP.match(text), _ELECTED.match(text)
            if lost and float(lost[1]) > since and not nodes[lost[2]].was_down(float(lost[1])):
                found.append(f"{name}: {text}")
            if elected and float(elected[1]) > since:
                found.append(f"{name}: {text}")
    return found


async def differences(cluster: Cluster, load: Load) -> list[str]:
    """Lost acknowledged commands, and differences between the nodes. The load must have ended."""
    answers: dict[str, Any] = {}
    async with asyncio.timeout(CATCH_UP_SECONDS):
        while (
            len({answer and answer["applied"] for answer in answers.values()}) != 1 or None in answers.values()
        ):
            answers = {name: await cluster.ask(name, "check") for name in NAMES}
    found: list[str] = []
    if len({tuple(answer["state"]) for answer in answers.values()}) != 1:
        found.append(f"the states differ: { ({name: answer['state'] for name, answer in answers.items()}) }")
    for name, answer in answers.items():
        numbers = [
            sequence_of(answer["sequences"][at : at + 8]) for at in range(0, len(answer["sequences"]), 8)
        ]
        lost = sum(have < said for have, said in zip(numbers, load.acknowledged, strict=True))
        if lost:
            found.append(f"{name} lacks {lost} commands that were acknowledged")
    return found


async def soak(options: argparse.Namespace, folder: Path) -> int:
    """Runs the test and returns the exit status."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = Cluster(options, folder)
        stack.push_async_callback(cluster.stop)
        for name in NAMES:
            await cluster.start(name)
        await stack.enter_async_context(cluster.client())
        load, monitor = Load(cluster, options), StallMonitor()
        print(f"{await cluster.find_leader()} leads; filling {options.state:,} MB of state", flush=True)
        began = time.monotonic()
        await load.fill()
        since, end = time.time(), time.monotonic() + options.minutes * 60
        print(f"filled in {time.monotonic() - began:.0f} s; the measurement starts", flush=True)
        record = Record(cluster, load, monitor)
        async with asyncio.TaskGroup() as group:  # a failure in it ends the run
            tasks = [group.create_task(each) for each in (monitor.run(), record.run())]
            clients = [group.create_task(load.client(number)) for number in range(options.clients)]
            if options.kills:
                await disturb(cluster, options.pause, end)
            await asyncio.sleep(end - time.monotonic())
            load.is_over = True
            await asyncio.wait(clients)
            for task in tasks:
                task.cancel()
        record.summarise()
        faults = given_up(cluster.nodes, folder, since) + await differences(cluster, load)
    print("\n".join(faults) or "no command is lost, the order is equal, and no live node was considered dead")
    return 1 if faults else 0


@program
def main() -> int:
    """Runs the command line in a new directory."""
    parser = argparse.ArgumentParser(description="Load test of nodes with a large state")
    add = parser.add_argument
    add("--minutes", type=float, default=5, help="least duration, without creating the state (5)")
    add("--state", type=int, default=100, metavar="MB", help="size of the state (100)")
    add("--value-bytes", type=int, default=4096, help="size of a value and of a command (4096)")
    add("--clients", type=int, default=32, help="most concurrent commands (32)")
    add("--rate", type=float, default=300, help="most commands per second (300)")
    add(
        "--snapshot-seconds",
        type=float,
        default=60,
        help="time between a node's snapshots (60; 0: none)",
    )
    add(
        "--snapshot-commands",
        type=int,
        default=0,
        help="also after this many commands (0: never)",
    )
    add(
        "--kept-entries",
        type=int,
        default=0,
        help="entries kept after a snapshot; with 0, a returning node needs the snapshot (0)",
    )
    add("--pause", type=float, default=30, help="seconds between two kills (30)")
    add("--no-kills", dest="kills", action="store_false", help="kill no node")
    add("--disk", type=float, default=0, metavar="MB", help="limit of each node's disk per second")
    add(
        "--stacks",
        type=float,
        default=0,
        metavar="SECONDS",
        help="log the stacks if an event loop stalls this long",
    )
    add("--keep", type=Path, metavar="DIR", help="keep figures, logs and the nodes' data in DIR")
    options = parser.parse_args()
    # For the nodes: see casty/docs/guides/guide.md, Snapshots.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    options.values = options.state * 1_000_000 // options.value_bytes
    with contextlib.ExitStack() as stack:
        folder = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="casty-soak-")))
        folder.mkdir(parents=True, exist_ok=True)
        return asyncio.run(soak(options, folder))


if __name__ == "__main__":
    sys.exit(main())
