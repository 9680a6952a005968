"""200 supervised actors on three nodes fail in all ways, and two of the nodes are killed again and again.

The actors fail in `receive`, in `on_start` and `on_stop`, by a child, and by other actors that they ask. The
test fails if

- an ask is neither answered nor refused in time;
- the end of a watched actor is not reported, or is reported twice;
- an actor does not restart, continue or stop as its strategy says;
- an actor does not reply again when all nodes run;
- the memory or the number of tasks grows.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from stress.actors.node import NAMES
from stress.nodes import CheckError, Nodes, polls
from stress.rounds import Rounds

SECONDS = 60

STEADY = "n1"
"""This node is never killed, so its memory and its tasks can be compared."""

MORE_BYTES = 16 << 20
MORE_TASKS = 100
"""How much more is no growth: the kills overlap differently at each moment."""

LATE_SECONDS = 4.0
BUSY_LATE_SECONDS = 100.0
"""An ask has not ended in time if it takes this much longer than its timeout; the second is for `--busy`."""


class Kill(NamedTuple):
    """One round. The times are in seconds."""

    name: str
    after: float
    lasts: float

    def __str__(self) -> str:
        return f"kill {self.name} after {self.after:.2f} s, for {self.lasts:.2f} s"


def draw_plan(seed: int, pause: float = 10.0) -> Iterator[Kill]:
    """Yields rounds without end. `pause` is the mean time before a kill."""
    rng, victims = Random(seed), [name for name in NAMES if name != STEADY]
    while True:
        yield Kill(rng.choice(victims), pause * rng.uniform(0.5, 1.5), pause * rng.uniform(0, 0.3))


class Cluster:
    """The nodes, and the totals of their reports."""

    def __init__(self, nodes: Nodes, seed: int, late: float) -> None:
        self.outcomes: Counter[str] = Counter()
        self.ends: Counter[str] = Counter()
        self._nodes = nodes
        self._rng = Random(f"owners {seed}")
        self._late = late

    async def start(self, name: str) -> None:
        await self._nodes.start(name, {"seed": self._rng.randrange(1 << 30), "late": self._late})

    async def report(self, name: str) -> dict[str, Any]:
        """Raises CheckError if an owner on this node has found a violation."""
        report = await self._nodes.report(name)
        if report["violations"]:
            raise CheckError("\n".join(report["violations"]))
        return report

    async def progress(self) -> None:
        """Waits until each worker has replied to its owner again."""
        now, late = time.monotonic(), list(NAMES)
        async for _ in polls(lambda: f"all nodes run, but some workers do not reply to their owners on {late}"):
            late[:] = [name for name in late if (await self.report(name))["replied"] <= now]
            if not late:
                return

    async def end(self, *names: str, gracefully: bool = False) -> None:
        """Takes the last reports of the nodes. Then kills them, or shuts them down."""
        for name in names:
            report = await self.report(name)
            self.outcomes.update(report["outcomes"])
            self.ends.update(report["ends"])
        await self._nodes.end(names, gracefully=gracefully)


def check_growth(before: dict[str, Any], after: dict[str, Any]) -> None:
    """Compares two reports of the node that is never killed. Raises CheckError."""
    first, last = (f"{each['tasks']} tasks and {each['memory'] >> 20} MiB" for each in (before, after))
    print(f"{STEADY}: {first}, at the end {last}")
    if after["tasks"] > before["tasks"] + MORE_TASKS or after["memory"] > before["memory"] * 1.2 + MORE_BYTES:
        raise CheckError(f"the memory or the number of tasks of {STEADY} grows")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--pause", type=float, default=10, help="mean seconds before a kill (10)")


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Runs the workload. Raises CheckError."""
    async with Nodes("actors", folder) as nodes:
        cluster = Cluster(nodes, options.seed, BUSY_LATE_SECONDS if options.busy else LATE_SECONDS)
        for name in NAMES:
            await cluster.start(name)
        await cluster.progress()
        steady = [await cluster.report(STEADY)]
        for kill in rounds.take(draw_plan(options.seed, options.pause)):
            await asyncio.sleep(kill.after)
            steady.append(await cluster.report(STEADY))
            await cluster.end(kill.name)
            await asyncio.sleep(kill.lasts)
            await cluster.start(kill.name)
        await cluster.progress()
        check_growth(steady[len(steady) // 4], await cluster.report(STEADY))  # the first quarter warms up
        await cluster.end(*NAMES, gracefully=True)
    print(f"{cluster.outcomes.total():,} asks: {dict(cluster.outcomes.most_common())}")
    print(f"{cluster.ends.total():,} watched ends: {dict(cluster.ends.most_common())}")
