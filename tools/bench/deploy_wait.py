"""Part of the group `check`: how long a deploy waits for a restarted member's compatibility check.

One member restarts with edited versions of an application. The clock starts once it has loaded its store.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, Final

from child import read_line, start

from bench.internals import engine_of
from bench.results import Figure
from bench.systems import BASELINE, CASTY, ROOT, System, variables_of
from casty import DistributedActorSystem

TARGET_SECONDS: Final = 12
TARGET_RATIO: Final = 0.1
"""The longest acceptable wait, relative to version 0.3 as the baseline."""

RARE_ACTORS: Final = 10
BATCH_SIZE: Final = 2000
TIMEOUT_SECONDS: Final = 1800

APPLICATION: Final = """\
from dataclasses import dataclass
from casty import ReplicatedActor

@dataclass
class Reading:
    value: int

@dataclass
class Fault:
    code: int

class Meter(ReplicatedActor[int]):
    def __init__(self):
        self.count = 0
        self.last = None

    async def receive(self, msg, ctx):
        self.count += 1
        self.last = Fault(msg) if msg < 0 else Reading(msg)
"""
EDITS: Final = {
    "receive": ("self.count += 1", "self.count += abs(msg)"),
    "a rare class": ("code: int", "code: int\n    text: str = ''"),
}


async def measure(systems: Sequence[System], actors: int) -> tuple[list[Figure], list[Figure]]:
    """Return Casty's wait after each edit, and its comparison with the baseline if `systems` has one."""
    checkouts = {each.name: each.checkout or str(ROOT) for each in systems if each.module == CASTY.module}
    waits = {name: await _deploy_edits(checkout, actors) for name, checkout in checkouts.items()}
    figures = [
        Figure(f"{actors:,} actors: wait after a change to {edit}", seconds, TARGET_SECONDS, "s")
        for edit, seconds in waits[CASTY.name].items()
    ]
    ratios: list[Figure] = []
    for edit, baseline in waits.get(BASELINE.name, {}).items():
        title = f"change to {edit}, against the baseline's {baseline:.2f} s"
        ratios.append(Figure(title, waits[CASTY.name][edit] / baseline, TARGET_RATIO, "×"))
    return figures, ratios


async def _deploy_edits(checkout: str, actors: int) -> dict[str, float]:
    variables = variables_of(CASTY._replace(checkout=checkout))
    script = f"from {__name__} import main; main()"
    with tempfile.TemporaryDirectory() as folder:

        async def deploy(source: str, new_actors: int) -> float:
            await asyncio.to_thread(Path(folder, "meters.py").write_text, source, encoding="utf-8")
            async with await start("-c", script, folder, str(new_actors), variables=variables) as child:
                return float(await child.command("measure"))

        source = APPLICATION
        await deploy(source, actors)
        waits: dict[str, float] = {}
        for edit, (old, new) in EDITS.items():
            source = source.replace(old, new)
            waits[edit] = await deploy(source, 0)
    return waits


async def _fill(system: DistributedActorSystem, actors: int) -> None:
    """Create the actors by copying one record, which is much faster than sending a message to each."""
    for number in range(RARE_ACTORS):
        await system.ref(f"meter/rare-{number}").ask(-1, timeout=None)
    template = system.ref("meter/template")
    await template.ask(1, timeout=None)
    engine = engine_of(system)
    # The baseline, version 0.3, calls the pipeline `leader`.
    pipeline = vars(engine).get("leader") or engine.pipeline
    record = engine.store.data.get(b"ameter/template")

    def copy(numbers: Sequence[int], pending: Any) -> None:
        for number in numbers:
            pending.set(b"ameter/%09d" % number, record)

    for numbers in batched(range(actors - RARE_ACTORS - 1), BATCH_SIZE):
        pipeline.change(partial(copy, numbers))
        await template.ask(1, timeout=None)  # commits after the copies
    await system.read_barrier()
    stored = engine.store.data.count(b"ameter/")
    if stored < actors:
        raise RuntimeError(f"the store has {stored:,} actors; expected {actors:,}")
    await system.create_snapshot()


async def _wait_for_check(system: DistributedActorSystem) -> float:
    """Return the seconds for which the check would hold up `casty status --restarted`."""
    await system.read_barrier(timeout=TIMEOUT_SECONDS)
    check = engine_of(system).check
    began = time.perf_counter()
    while not check.status()["is_ready"]:
        await asyncio.sleep(0.005)
    if check.status()["findings"]:
        raise RuntimeError(f"the edited application cannot read the store: {check.status()['findings']}")
    return time.perf_counter() - began


async def _serve(folder: str, new_actors: int) -> None:
    print("ready", flush=True)
    if not await read_line():
        return
    sys.path.insert(0, folder)
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=Path(folder, "data"))
    system.replicate("meter", importlib.import_module("meters").Meter)
    async with asyncio.timeout(TIMEOUT_SECONDS), system:
        seconds = await _wait_for_check(system)
        if new_actors:
            await _fill(system, new_actors)
    print(json.dumps(seconds), flush=True)


def main() -> None:
    asyncio.run(_serve(sys.argv[1], int(sys.argv[2])))
