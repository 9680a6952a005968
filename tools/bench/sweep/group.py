"""Runs the workloads of the sweep at both sizes, and reports the cost of each row and its growth."""

import asyncio
import logging
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Collection, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.results import Figure
from bench.sweep.app import make_orders
from bench.sweep.sites import TIMEOUT_SECONDS, Site
from bench.sweep.workloads import WORKLOADS, Workload

GROWTH_MAX: Final = 15
"""Ten times the items may cost this many times the CPU time."""

HEADING: Final = f"{'CPU time per item':<48}{'items':>7}{'usual':>13}{'ten times':>13}{'growth':>9}"


class Row(NamedTuple):
    """The CPU seconds that one feature took through one interface, for `size` items and for ten times that."""

    title: str
    size: int
    usual: float
    large: float

    def figures(self) -> list[Figure]:
        title = f"{self.title}, {self.size:,} items"
        return [
            Figure(f"{title}: per item", 1e6 * self.usual / self.size, None, "µs"),
            Figure(f"{title}: per item, at ten times the size", 1e5 * self.large / self.size, None, "µs"),
            Figure(f"{title}: growth", self.large / self.usual, GROWTH_MAX, "×"),
        ]

    def __str__(self) -> str:
        usual, large, growth = (figure.value for figure in self.figures())
        flag = f"  above {GROWTH_MAX}" if self.large > GROWTH_MAX * self.usual else ""
        return f"{self.title:<48}{self.size:>7,}{usual:>10,.1f} µs{large:>10,.1f} µs{growth:>7.1f} ×{flag}"


@contextmanager
def one_processor() -> Generator[None]:
    """Keep this thread, and those that it starts, on one processor. Only Linux can do so.

    The member shares its interpreter lock with the threads of a blocking client. Passing that lock between
    processors would add up to 80 % to their rows, depending on where the threads happen to run.
    """
    if sys.platform == "linux":
        allowed = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {max(allowed)})
        try:
            yield
        finally:
            os.sched_setaffinity(0, allowed)
    else:
        yield


async def run(workload: Workload, interface: str, size: int) -> dict[str, float]:
    """Run a workload on a new cluster, and return the CPU seconds of each of its rows."""
    with one_processor(), tempfile.TemporaryDirectory() as folder:
        site = Site(interface, Path(folder))
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await workload.run(site, make_orders(size))
        finally:
            await site.stop()
    return site.seconds


async def measure(only: Collection[str] | None, scale: float) -> AsyncIterator[Row]:
    """Yield the rows of the workloads in `only`, or of all. Raise CheckFailedError if a result is wrong."""
    logging.getLogger("casty.replicated.admin.pause_reminder").disabled = True  # warns after each restore
    for name, workload in WORKLOADS.items():
        if only and name not in only:
            continue
        size = max(1, round(workload.size * scale))
        for interface in workload.interfaces:
            usual = await run(workload, interface, size)
            large = await run(workload, interface, 10 * size)
            for row in usual:
                yield Row(f"{row} ({interface})", size, usual[row], large[row])
