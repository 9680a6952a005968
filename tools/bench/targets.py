"""The targets of the `client` group: throughput against PostgreSQL, and the cost of idle clients."""

from collections.abc import Sequence
from typing import Final

from bench.compare import Operation, running
from bench.counters import IN_FLIGHT
from bench.results import Figure, Result
from bench.systems import CASTY, POSTGRES
from bench.table import title_of
from bench.worker import Options

TRANSFER_RATIO_MIN: Final = 0.9
"""The target for the throughput of concurrent transfers, as a multiple of PostgreSQL's."""

IDLE_CLIENTS: Final = 200
IDLE_PERCENT: Final = 2


def transfer_ratio(results: Sequence[Result]) -> Figure:
    """Return the throughput of concurrent transfers against PostgreSQL's, if both were measured."""
    measured = {(result.work, result.in_flight): result for result in results}
    result = measured.get(("transfer", IN_FLIGHT), Result("client", "transfer", IN_FLIGHT, {}))
    has_both = CASTY.name in result.samples and POSTGRES.name in result.samples
    ratio = result.ratio(CASTY.name, POSTGRES.name).median if has_both else None
    title = f"{title_of(result)}, against {POSTGRES.name}"
    return Figure(title, ratio, TRANSFER_RATIO_MIN, "×", is_minimum=True)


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
