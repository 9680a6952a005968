"""The group `failover`: the time from the loss of the leader to a client's next reply.

Each round runs `main` in a new process, so that the client has the same version of Casty as the members.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
from collections.abc import Sequence
from typing import Final

from child import read_line, start

from bench.replicated import cluster_of, failover_seconds
from bench.results import Figure
from bench.systems import BASELINE, CASTY, ROOT, System, variables_of

TARGET_SECONDS: Final = {"is killed": 0.25, "hangs": 2.5}
TITLES: Final = {"is killed": "crashed process (SIGKILL)", "hangs": "hung machine (SIGSTOP)"}


async def measure(systems: Sequence[System], nodes: int, rounds: int) -> tuple[list[Figure], list[Figure]]:
    """Return Casty's median failover times, and their comparison with the baseline if `systems` has one."""
    checkouts = {each.name: each.checkout or str(ROOT) for each in systems if each.module == CASTY.module}
    samples: dict[str, list[dict[str, float]]] = {name: [] for name in checkouts}
    order = list(checkouts)
    for number in range(1, rounds + 1):
        order.reverse()
        for name in order:
            sample = await _run_round(checkouts[name], nodes)
            samples[name].append(sample)
            times = ", ".join(f"{title} {sample[fault]:.2f} s" for fault, title in TITLES.items())
            print(f"round {number}, {name}: {times}", flush=True)

    def median(name: str, fault: str) -> float:
        return statistics.median(sample[fault] for sample in samples[name])

    figures = [
        Figure(f"{title}: median of {rounds} failovers", median(CASTY.name, fault), TARGET_SECONDS[fault], "s")
        for fault, title in TITLES.items()
    ]
    if BASELINE.name not in samples:
        return figures, []
    baseline = median(BASELINE.name, "is killed")
    ratio = median(CASTY.name, "is killed") / baseline
    return figures, [Figure(f"crashed process, against the baseline's {baseline:.2f} s", ratio, None, "×")]


async def _run_round(checkout: str, nodes: int) -> dict[str, float]:
    variables = variables_of(CASTY._replace(checkout=checkout))
    script = f"from {__name__} import main; main()"
    async with await start("-c", script, checkout, str(nodes), variables=variables) as child:
        sample: dict[str, float] = await child.command("measure")
    return sample


async def _serve(checkout: str, nodes: str) -> None:
    async with cluster_of(int(nodes), CASTY._replace(checkout=checkout)) as cluster:
        print("ready", flush=True)
        if await read_line():
            print(json.dumps(await failover_seconds(cluster)), flush=True)


def main() -> None:
    asyncio.run(_serve(*sys.argv[1:]))
