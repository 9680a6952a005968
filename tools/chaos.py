#!/usr/bin/env python3
"""Lets 200 supervised actors on three nodes fail in all ways, and checks what the actors promise.

    tools/dev run python tools/chaos.py                 a minute
    tools/dev run python tools/chaos.py --seconds 600 --seed 7

The actors fail in `receive`, in `on_start` and `on_stop`, by a child, and by other actors that they ask. Two of
the nodes are killed again and again. The exit status is 1 if

- an ask is neither answered nor refused in time;
- the end of a watched actor is not reported, or is reported twice;
- an actor does not restart, continue or stop as its strategy says;
- the memory or the number of tasks grows.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from chaos_node import Report, Settings
from child import Child, start

from casty_console import program

NODES = ["n1", "n2", "n3"]
STEADY = "n1"
"""This node is never killed, so its memory and its tasks can be compared."""

MORE_BYTES = 16 << 20
MORE_TASKS = 100
"""How much more is no growth: the kills overlap differently at each moment."""


class Chaos:
    """The nodes, and what they have told."""

    def __init__(self, folder: Path, dice: random.Random) -> None:
        self.faults: set[str] = set()
        self.outcomes: Counter[str] = Counter()
        self.ends: Counter[str] = Counter()
        self.kills = 0
        self._folder = folder
        self._dice = dice
        self._running: dict[str, Child] = {}

    async def start(self, name: str) -> None:
        settings = Settings(
            name,
            str(self._folder),
            NODES,
            [node.listen for node in self._running.values()],
            self._dice.randrange(1 << 30),
        )
        node = await start(str(Path(__file__).with_name("chaos_node.py")), json.dumps(asdict(settings)))
        if not node.listen:
            self.faults.add(f"{name} did not start; its log says why")
        self._running[name] = node

    async def report(self, name: str) -> Report:
        return Report(**await self._running[name].command("report"))

    async def kill(self, name: str) -> None:
        """Kills a node, after it has told what it knows, and starts it again."""
        self._add(await self.report(name))
        await self._running.pop(name).kill()
        self.kills += 1
        await asyncio.sleep(self._dice.uniform(0, 3))
        await self.start(name)

    def _add(self, report: Report) -> None:
        self.faults.update(report.faults)
        self.outcomes.update(report.outcomes)
        self.ends.update(report.ends)

    async def end(self) -> None:
        """Shuts all nodes down."""
        for name in list(self._running):
            self._add(await self.report(name))
        nodes, self._running = [*self._running.values()], {}
        if any(await asyncio.gather(*(node.stop() for node in nodes))):
            self.faults.add("a node did not shut down well; its log says why")


async def run(folder: Path, seconds: float, seed: int) -> Chaos:
    """Runs the nodes for some time."""
    chaos, began = Chaos(folder, random.Random(seed)), time.monotonic()
    for name in NODES:
        await chaos.start(name)
    before: Report | None = None
    while (passed := time.monotonic() - began) < seconds and not chaos.faults:
        await asyncio.sleep(min(random.uniform(5, 15), seconds - passed))
        if before is None and passed > seconds / 4:
            before = await chaos.report(STEADY)
        await chaos.kill(random.choice([name for name in NODES if name != STEADY]))
    after = await chaos.report(STEADY)
    if before is not None:
        print(
            f"{STEADY}: {before.tasks} tasks and {before.bytes >> 20} MiB, at the end "
            f"{after.tasks} tasks and {after.bytes >> 20} MiB"
        )
        if after.tasks > before.tasks + MORE_TASKS or after.bytes > before.bytes * 1.2 + MORE_BYTES:
            chaos.faults.add(f"the memory or the number of tasks of {STEADY} grows")
    await chaos.end()
    return chaos


@program
def main() -> int:
    """Runs the command line. Returns 1 if a promise was broken."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long (60)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="of the faults (random)")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="casty-chaos-"))
    print(f"seed {options.seed}, nodes in {folder}", flush=True)
    chaos = asyncio.run(run(folder, options.seconds, options.seed))
    print(f"{chaos.outcomes.total():,} asks: {dict(chaos.outcomes.most_common())}")
    print(f"{chaos.ends.total():,} watched ends: {dict(chaos.ends.most_common())}; {chaos.kills} nodes killed")
    if chaos.faults:
        print(*sorted(chaos.faults)[:20], f"see {folder}", sep="\n")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
