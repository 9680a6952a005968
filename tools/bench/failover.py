"""The group `failover`: the time from the loss of the leader to a client's next reply.

Each round runs `run_client` in a new process, so that the client has the same version of Casty as the members.
It starts a new cluster with default options, whose members run `run_member`.
"""

import asyncio
import json
import logging
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

from child import Child, read_line, start

from bench.results import Figure
from bench.systems import BASELINE, CASTY, ROOT, System, variables_of
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, connect
from casty.cli.console import program

TIMEOUT_SECONDS: Final = 120.0
TARGET_SECONDS: Final = {"is killed": 0.25, "hangs": 2.5}
TITLES: Final = {"is killed": "crashed process (SIGKILL)", "hangs": "hung machine (SIGSTOP)"}


class Counter(ReplicatedActor[int]):
    """An actor that changes with each message, so that each reply needs a commit."""

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.total += msg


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
    script = f"from {__name__} import run_client; run_client()"
    async with await start("-c", script, str(nodes), variables=variables) as child:
        sample: dict[str, float] = await child.command("measure")
    return sample


async def _failover_seconds(members: list[Child]) -> dict[str, float]:
    """Return the time from the loss of the leader to a client's next reply, by fault. Kills one member."""
    seconds: dict[str, float] = {}
    async with connect([each.listen for each in members]) as client:
        counter = client.ref("counter", Counter)
        for number, fault in ((signal.SIGSTOP, "hangs"), (signal.SIGKILL, "is killed")):
            await asyncio.sleep(2)  # let a resumed leader learn of its successor
            await counter.ask(1, timeout=TIMEOUT_SECONDS)
            leader, *_ = [each for each in members if await each.command("is_leader")]
            leader.signal(number)
            began = time.perf_counter()
            await counter.ask(1, timeout=TIMEOUT_SECONDS)
            seconds[fault] = time.perf_counter() - began
            if number is signal.SIGSTOP:
                leader.signal(signal.SIGCONT)
    return seconds


async def _serve_client(nodes: str) -> None:
    """Start a cluster, and answer one line of standard input with its failover times."""
    script = f"from {__name__} import run_member; run_member()"
    async with AsyncExitStack() as stack:
        members: list[Child] = []
        for _ in range(int(nodes)):
            # The member inherits this process's PYTHONPATH, and so its version of Casty.
            member = await start("-c", script, nodes, *(each.listen for each in members))
            members.append(await stack.enter_async_context(member))
        print("ready", flush=True)
        if await read_line():
            print(json.dumps(await _failover_seconds(members)), flush=True)


async def _serve_member(nodes: str, *seeds: str) -> None:
    """Run a member that answers each line of standard input with whether it is the leader."""
    with tempfile.TemporaryDirectory() as folder:
        system = DistributedActorSystem("127.0.0.1", 0, seeds, int(nodes), persistence_dir=folder)
        system.replicate("counter", Counter)
        async with system:
            print(system.listen, flush=True)
            while await read_line():
                print(json.dumps(system.is_leader), flush=True)


def run_client() -> None:
    asyncio.run(_serve_client(*sys.argv[1:]))


@program
def run_member() -> int:
    logging.getLogger("casty.cluster.loop_watchdog").disabled = True  # the client suspends this process
    asyncio.run(_serve_member(*sys.argv[1:]))
    return 0
