"""The performance targets of the `client` group: ratios between systems in one run, and the cost of idle
clients.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from bench.compare import Operation, running
from bench.results import Figure, Result
from bench.systems import BASELINE, CASTY, POSTGRES
from bench.table import title_of
from bench.worker import Options

RATIOS: Final = (
    ("client", "transfer", 64, BASELINE, 1.4),
    ("client", "transfer", 64, POSTGRES, 0.9),
    ("client", "add", 64, BASELINE, 1),
    ("client", "checkout", 64, BASELINE, 1),
)
"""The throughput targets, as (group, workload, calls in flight, other system, minimum ratio of Casty to it)."""

CPU_RATIOS: Final = (("audit", "query of an account", 0.5), ("checkout", "checkout", 1.15))
"""A workload, its title, and the highest acceptable ratio of the leader's CPU time to the baseline's.

The checkout's ratio is the budget for job keys and heartbeats, so it applies to any baseline without them.
"""

IDLE_CLIENTS: Final = 200
IDLE_PERCENT: Final = 2


def ratios_of(results: Sequence[Result]) -> Iterator[Figure]:
    """Yield a figure for each throughput and CPU target. Its value is None unless both systems were
    measured.
    """
    measured = {(result.group, result.work, result.in_flight): result for result in results}
    for group, work, in_flight, other, target in RATIOS:
        result = measured.get((group, work, in_flight), Result(group, work, in_flight, {}))
        has_both = CASTY.name in result.samples and other.name in result.samples
        ratio = result.ratio(CASTY.name, other.name).median if has_both else None
        yield Figure(f"{title_of(result)}, against {other.name}", ratio, target, "×", is_minimum=True)
    for work, title, target in CPU_RATIOS:
        result = measured.get(("client", work, 64), Result("client", work, 64, {}))
        cpu = {name: result.cpu(name).get("leader") for name in result.samples}
        ours = cpu.get(CASTY.name)
        baseline = cpu.get(BASELINE.name)
        ratio = ours / baseline if ours and baseline else None
        yield Figure(f"{title}: CPU time of the leader, against the baseline", ratio, target, "×")


async def idle_clients(options: Options, seconds: float) -> Figure:
    """Measure the leader's CPU usage, including heartbeats, while idle clients are connected.

    The figure has a value only on Linux.

    Raises:
        UnavailableError: The cluster or a client failed.
    """
    async with running(CASTY, "idle", options) as process:
        sample = await process.measure(Operation("idle", seconds=seconds))
    share = 100 * sample["cpu"]["leader"] / sample["seconds"] if "leader" in sample["cpu"] else None
    return Figure(
        f"{options['clients']:,} idle clients: share of a core for the leader", share, IDLE_PERCENT, "%"
    )
