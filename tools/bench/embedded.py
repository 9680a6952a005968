"""The `embedded` group, which compares the CPU time of embedded mode with sqlite3 and SQLAlchemy's ORM.

Each system runs in its own process and does the same work in each round. CPU time includes all threads and
the kernel, but not the wait for the disk.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Final

from bench.articles import IMPORT_SIZE, IN_FLIGHT, PAGE_SIZE, TRANSACTION_SIZE
from bench.compare import Comparison, Operation
from bench.results import Figure, Result
from bench.systems import BASELINE, CASTY, System, version_of
from bench.worker import Options

GROUP: Final = "embedded"
EMBEDDED: Final = System(CASTY.name, "casty_embedded", (GROUP,))
SQLITE: Final = System("sqlite3", "sqlite", (GROUP,))
ORM: Final = System("SQLAlchemy", "sqlalchemy_orm", (GROUP,), "sqlalchemy")

WORKLOADS: Final = {
    Operation("write", batch=100): "one write at a time",
    Operation("read", batch=200): "one read at a time",
    Operation("concurrent_writes", batch=4 * IN_FLIGHT): f"a write, with {IN_FLIGHT} in flight",
    Operation("nested_reads", batch=10 * TRANSACTION_SIZE): f"a read, in a transaction of {TRANSACTION_SIZE}",
    Operation("nested_writes", batch=5 * TRANSACTION_SIZE): f"a write, in a transaction of {TRANSACTION_SIZE}",
    Operation("page", batch=15): f"a page of {PAGE_SIZE} articles with their authors",
    Operation("import", batch=IMPORT_SIZE): f"an article, in an import of {IMPORT_SIZE}",
}
"""The title of each workload. A round performs exactly one batch."""


async def measure(
    baseline: str | None, options: Options, rounds: int, complain: Callable[[str], None]
) -> tuple[list[Figure], list[Figure]]:
    """Measure the CPU time of every workload on Casty's embedded mode, sqlite3 and SQLAlchemy.

    Args:
        baseline: The directory of another Casty checkout to compare with, if any.
        options: The options for the worker processes.
        rounds: The number of samples per workload and system.
        complain: Called with the reason if a system fails and is skipped.

    Returns:
        Two lists of figures. The first is for publication, and has the ratios of Casty to the other systems.
        The second is only printed, and has Casty's own CPU time and its ratios to the baseline.
    """
    systems = [EMBEDDED, SQLITE, ORM]
    if baseline is not None:
        systems.insert(1, EMBEDDED._replace(name=BASELINE.name, checkout=baseline))
    results: list[Result] = []
    await Comparison(GROUP, WORKLOADS, rounds, complain).run(systems, options, results.append)

    titles = {operation.name: title for operation, title in WORKLOADS.items()}
    figures: list[Figure] = []
    details: list[Figure] = []
    for result in results:
        if CASTY.name not in result.samples:
            continue
        title = titles[result.work]
        seconds = statistics.median(_cpu_seconds(result, CASTY.name))
        details.append(Figure(f"{title}: CPU time", 1e6 * seconds, None, "µs"))
        for peer in (SQLITE, ORM):
            if peer.name in result.samples:
                label = f"{peer.name} {version_of(peer)}".strip()
                figures.append(Figure(f"{title}: against {label}", _cpu_ratio(result, peer.name), None, "×"))
        if BASELINE.name in result.samples:
            ratio = _cpu_ratio(result, BASELINE.name)
            details.append(Figure(f"{title}: against the baseline", ratio, None, "×"))
    return figures, details


def _cpu_seconds(result: Result, name: str) -> list[float]:
    """Return a system's CPU time per operation in each round."""
    return [sample["cpu"]["caller"] / sample["count"] for sample in result.samples[name]]


def _cpu_ratio(result: Result, other: str) -> float:
    """Return the median ratio of Casty's CPU time to another system's in the same round."""
    pairs = zip(_cpu_seconds(result, CASTY.name), _cpu_seconds(result, other), strict=False)
    return statistics.median(ours / theirs for ours, theirs in pairs)
