"""The open-loop benchmark: goodput and latency as the offered load rises past the leader's capacity.

A closed-loop client waits for each reply, so it slows down with the server and can never overload it. Here,
calls arrive as a Poisson process whatever the server does, and latency counts from the scheduled arrival. See
Schroeder, Wierman and Harchol-Balter, "Open Versus Closed: A Cautionary Tale" (NSDI 2006).
"""

import asyncio
import math
import statistics
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from random import Random
from typing import Final, Literal, NamedTuple

import casty
from bench.peers.casty import cluster, roles_of
from bench.peers.casty_busy import BusyCounter
from bench.results import Figure
from bench.worker import Options

LOAD_FACTORS: Final = (0.5, 0.8, 1.0, 1.5, 2.0, 3.0)
TARGET_FACTORS: Final = (1.5, 3.0)
MIN_GOODPUT_PERCENT: Final = 70
MAX_UNKNOWN_PERCENT: Final = 2

CLIENTS: Final = 4
CLOSED_LOOP_CALLS: Final = 64
TIMEOUT_SECONDS: Final = 1.0

# At 1.5 times capacity, the queueing delay reaches the timeout after two timeouts. Until then, even a server
# without load shedding looks healthy.
WARMUP_SECONDS: Final = 3 * TIMEOUT_SECONDS

HEADER: Final = "  load   offered/s   goodput/s   rejected    unknown   median ms   p99 ms"

type Refs = Sequence[casty.ReplicatedRef[int]]


class Call(NamedTuple):
    """One finished call. `arrival` is in seconds from the start of its step, and `latency` in seconds."""

    arrival: float
    latency: float
    outcome: Literal["answered", "rejected", "unknown"]


class Step(NamedTuple):
    """The results at one offered load. Rates are per second; latencies are those of the answered calls."""

    factor: float
    offered: float
    goodput: float
    rejected: float
    unknown: float
    median_ms: float
    p99_ms: float

    def __str__(self) -> str:
        return (
            f"{self.factor:>4g} ×{self.offered:>12,.0f}{self.goodput:>12,.0f}"
            f"{self.rejected / self.offered:>11.1%}{self.unknown / self.offered:>11.1%}"
            f"{self.median_ms:>12,.0f}{self.p99_ms:>9,.0f}"
        )


class Curve(NamedTuple):
    """The closed-loop capacity in calls per second, and the results at each multiple of it."""

    capacity: float
    steps: list[Step]

    def figures(self) -> Iterator[Figure]:
        for step in self.steps:
            if step.factor in TARGET_FACTORS:
                load = f"at {step.factor:g} times capacity"
                goodput = 100 * step.goodput / self.capacity
                unknown = 100 * step.unknown / step.offered
                yield Figure(f"goodput {load}", goodput, MIN_GOODPUT_PERCENT, "%", is_minimum=True)
                yield Figure(f"calls with an unknown outcome {load}", unknown, MAX_UNKNOWN_PERCENT, "%")


async def measure(options: Options, seconds: float) -> Curve:
    """Start a cluster, find its capacity, and measure each load for `seconds`. Print a line per load."""
    async with cluster("host", options, "casty_busy") as members, AsyncExitStack() as stack:
        await roles_of(members)
        seeds = [member.listen for member in members]
        clients = [await stack.enter_async_context(casty.connect(seeds)) for _ in range(CLIENTS)]
        refs = [client.ref(f"counter/{number}", BusyCounter) for number, client in enumerate(clients)]
        await _stored_total(refs)  # opens the sessions
        curve = Curve(await _capacity(refs, seconds), [])
        print(f"capacity: {curve.capacity:,.0f} calls per second\n{HEADER}", flush=True)
        for factor in LOAD_FACTORS:
            before = await _stored_total(refs)
            calls = await offer(refs, factor * curve.capacity, WARMUP_SECONDS + seconds)
            check_effects(calls, await _stored_total(refs) - before)
            step = summarize(factor, calls, seconds)
            print(step, flush=True)
            curve.steps.append(step)
        return curve


async def _stored_total(refs: Refs) -> int:
    return sum([await ref.ask(0, timeout=60) for ref in refs])


async def _capacity(refs: Refs, seconds: float) -> float:
    start = time.monotonic()

    async def call_repeatedly(ref: casty.ReplicatedRef[int]) -> int:
        count = 0
        while time.monotonic() < start + seconds:
            await ref.ask(1, timeout=60)
            count += 1
        return count

    callers = [call_repeatedly(refs[number % len(refs)]) for number in range(CLOSED_LOOP_CALLS)]
    counts = await asyncio.gather(*callers)
    return sum(counts) / (time.monotonic() - start)


async def offer(refs: Refs, rate: float, seconds: float) -> list[Call]:
    """Start `rate` calls per second without waiting for replies, and return them once all have finished."""
    now = asyncio.get_running_loop().time
    start = now()
    random = Random(0)
    calls: list[Call] = []

    async def call(ref: casty.ReplicatedRef[int], arrival: float) -> None:
        try:
            await ref.ask(1, timeout=TIMEOUT_SECONDS)
        except casty.CastyError as error:
            latency = now() - start - arrival
            calls.append(Call(arrival, latency, "rejected" if error.effect == "no" else "unknown"))
        else:
            calls.append(Call(arrival, now() - start - arrival, "answered"))

    async with asyncio.TaskGroup() as tasks:
        arrival = 0.0
        while arrival < seconds:
            delay = start + arrival - now()
            if delay > 0:
                await asyncio.sleep(delay)
            tasks.create_task(call(random.choice(refs), arrival))
            arrival += random.expovariate(rate)
    return calls


def check_effects(calls: Sequence[Call], effects: int) -> None:
    """Raise RuntimeError if an answered call was lost, or a rejected call took effect."""
    outcomes = Counter(call.outcome for call in calls)
    if not outcomes["answered"] <= effects <= outcomes["answered"] + outcomes["unknown"]:
        raise RuntimeError(f"{effects:,} calls took effect, but the clients saw {dict(outcomes)}")


def summarize(factor: float, calls: Sequence[Call], seconds: float) -> Step:
    """Summarize the calls that arrived in the `seconds` after the warm-up."""
    measured = [call for call in calls if call.arrival >= WARMUP_SECONDS]
    outcomes = Counter(call.outcome for call in measured)
    latencies = sorted(1000 * call.latency for call in measured if call.outcome == "answered")
    if not latencies:
        latencies = [math.nan]
    return Step(
        factor,
        offered=len(measured) / seconds,
        goodput=outcomes["answered"] / seconds,
        rejected=outcomes["rejected"] / seconds,
        unknown=outcomes["unknown"] / seconds,
        median_ms=statistics.median(latencies),
        p99_ms=latencies[int(0.99 * len(latencies))],
    )
