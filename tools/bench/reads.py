"""The benchmark group `reads`, which compares the CPU time of reads on the leader and on followers.

One cluster serves its clients' reads on the leader and another on followers, and the two are measured in
alternating rounds. The group reports no throughput, because all members share one machine's cores.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from typing import Final

from bench.compare import Comparison, Operation
from bench.counters import CLIENTS, OBSERVERS
from bench.results import Figure, Result
from bench.systems import System
from bench.worker import Options, Sample

GROUP: Final = "reads"
SETUPS: Final = ("queries", "observers")
ON_LEADER: Final = System("on the leader", "casty", SETUPS)
ON_FOLLOWERS: Final = System("on followers", "casty_followers", SETUPS)

WORKLOADS: Final = {
    Operation("query_by_clients", CLIENTS, seconds=1, setup="queries"): f"queries from {CLIENTS} clients",
    Operation("observe", seconds=1, setup="observers"): f"a change for {OBSERVERS:,} observers",
}
"""The title of each workload."""

LEADER_RATIO_MAX: Final = 0.3
"""The target for the leader's CPU time with reads on followers, as a multiple of that with reads on it."""

OBSERVERS_RATIO_MAX: Final = 0.35
"""The counterpart of `LEADER_RATIO_MAX` for observers. It is higher because the leader commits each change."""


async def measure(options: Options, rounds: int, complain: Callable[[str], None]) -> list[Figure]:
    """Measure every workload with reads on the leader and with reads on followers, and return the figures.

    Args:
        options: The options for the worker processes.
        rounds: The number of samples per workload and setting.
        complain: Called with the reason if a cluster fails and is skipped.
    """
    results: list[Result] = []
    await Comparison(GROUP, WORKLOADS, rounds, complain).run((ON_LEADER, ON_FOLLOWERS), options, results.append)
    return [figure for result in results for figure in figures_of(result, options["nodes"])]


def figures_of(result: Result, nodes: int) -> Iterator[Figure]:
    """Yield one workload's CPU time per operation with reads on the leader and on followers, and the ratios.

    Each is given for the leader alone, and in total for the clients' process and all `nodes` members.
    """

    def leader_seconds(sample: Sample) -> float:
        return sample["cpu"]["leader"] / sample["count"]

    def total_seconds(sample: Sample) -> float:
        cpu = sample["cpu"]
        return (cpu["client"] + cpu["leader"] + (nodes - 1) * cpu["follower"]) / sample["count"]

    title = next(title for operation, title in WORKLOADS.items() if operation.name == result.work)
    ratio_max = OBSERVERS_RATIO_MAX if result.work == "observe" else LEADER_RATIO_MAX
    columns = (("leader CPU", leader_seconds, ratio_max), ("total CPU", total_seconds, None))
    for name, samples in result.samples.items():
        for column, seconds, _ in columns:
            yield Figure(
                f"{title}, {name}: {column}", 1e6 * statistics.median(map(seconds, samples)), None, "µs"
            )
    if len(result.samples) == 2:
        pairs = list(zip(result.samples[ON_FOLLOWERS.name], result.samples[ON_LEADER.name], strict=False))
        for column, seconds, target in columns:
            ratio = statistics.median(seconds(followers) / seconds(leader) for followers, leader in pairs)
            yield Figure(f"{title}, ratio: {column}", ratio, target, "×")
