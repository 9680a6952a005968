"""Measures the CPU time that secondary indexes cost. Run it with `python tools/bench indexes`.

Each figure is the median ratio of two measurements that are taken one right after the other, so that
background load affects both.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Final, NamedTuple

from bench.compare import Operation, Running, running
from bench.counters import IN_FLIGHT
from bench.results import Figure
from bench.systems import BASELINE, CASTY, SHOP, System
from bench.worker import Options

GROUP: Final = "indexes"
INDEXES: Final = System(CASTY.name, "casty_indexes", (GROUP,))
WORKLOADS: Final = ("transfer", "write", "page")

ENTRIES: Final = 1_000_000
"""The default size of the large index."""
ENTRIES_PER_ACTOR: Final = 1000
"""The entries of one actor in the index that pages are read from. The small index has one actor."""
ENTRIES_PER_FILL: Final = 50_000
"""The entries that one request to a worker adds, which must take less than the worker's time limit."""

PAGE_SIZE: Final = 20
TRANSACTION_SIZE: Final = 100
"""The number of writes or pages in one transaction."""

PAIRS_PER_ROUND: Final = 4

TRANSFER_RATIO_MAX: Final = 1.03
WRITE_RATIO_MAX: Final = 2.1
PAGE_RATIO_MAX: Final = 2


class Side(NamedTuple):
    """One side of a comparison: a workload, its worker, and the process role whose CPU time counts."""

    worker: Running
    operation: Operation
    role: str = "caller"

    async def cpu_seconds(self) -> float:
        """Run the workload once, and return its CPU time per operation."""
        sample = await self.worker.measure(self.operation)
        return sample["cpu"][self.role] / sample["count"]


async def compare(measured: Side, reference: Side, rounds: int) -> tuple[float, float]:
    """Return the median CPU seconds per operation of `measured`, and its median ratio to `reference`."""
    await measured.cpu_seconds()  # warm up
    await reference.cpu_seconds()
    seconds: list[float] = []
    ratios: list[float] = []
    for number in range(rounds * PAIRS_PER_ROUND):
        if number % 2:  # alternate which side goes first
            ours = await measured.cpu_seconds()
            theirs = await reference.cpu_seconds()
        else:
            theirs = await reference.cpu_seconds()
            ours = await measured.cpu_seconds()
        seconds.append(ours)
        ratios.append(ours / theirs)
    return statistics.median(seconds), statistics.median(ratios)


async def measure_transfer(
    baseline: str | None, options: Options, rounds: int, record: Callable[[Figure], None]
) -> None:
    """Compare the leader's CPU time for a transfer with that of the checkout in the directory `baseline`.

    The accounts have no index, so a baseline from before indexes shows what they cost those who use none.
    """
    ratio = None
    if baseline is not None:
        alone: Options = {**options, "nodes": 1}
        old_system = SHOP._replace(name=BASELINE.name, checkout=baseline)
        transfer = Operation("transfer", IN_FLIGHT, seconds=0.2)
        async with running(SHOP, "transfers", alone) as new, running(old_system, "transfers", alone) as old:
            _, ratio = await compare(Side(new, transfer, "leader"), Side(old, transfer, "leader"), rounds)
    record(Figure("a transfer without indexes: against the baseline", ratio, TRANSFER_RATIO_MAX, "×"))


async def measure_write(options: Options, rounds: int, record: Callable[[Figure], None]) -> None:
    """Compare a nested write that changes an entry of a unique index with the same write without an index."""
    indexed = Operation("indexed_write", batch=3 * TRANSACTION_SIZE, seconds=0)
    plain = indexed._replace(name="plain_write")
    async with running(INDEXES, GROUP, options) as worker:
        seconds, ratio = await compare(Side(worker, indexed), Side(worker, plain), rounds)
    title = "a write that changes one entry"
    record(Figure(f"{title}: CPU time", 1e6 * seconds, None, "µs"))
    record(Figure(f"{title}: against no index", ratio, WRITE_RATIO_MAX, "×"))


async def measure_page(entries: int, options: Options, rounds: int, record: Callable[[Figure], None]) -> None:
    """Compare a page at a random place in an index of about `entries` entries with one in a small index."""
    entries = max(ENTRIES_PER_ACTOR, entries - entries % ENTRIES_PER_ACTOR)
    page = Operation("page", batch=3 * TRANSACTION_SIZE, seconds=0)
    async with running(INDEXES, GROUP, options) as large, running(INDEXES, GROUP, options) as small:
        await _fill(large, entries)
        await _fill(small, ENTRIES_PER_ACTOR)
        seconds, ratio = await compare(Side(large, page), Side(small, page), rounds)
    title = f"a page of {PAGE_SIZE} among {entries:,} entries"
    record(Figure(f"{title}: CPU time", 1e6 * seconds, None, "µs"))
    record(Figure(f"{title}: against {ENTRIES_PER_ACTOR:,}", ratio, PAGE_RATIO_MAX, "×"))


async def _fill(worker: Running, entries: int) -> None:
    for filled in range(0, entries, ENTRIES_PER_FILL):
        await worker.measure(Operation("fill", batch=min(ENTRIES_PER_FILL, entries - filled), seconds=0))
