"""Run the `tpcc` group: load each system, compare their replies, time them, and audit their data."""

import json
import random
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Final

from bench.compare import Comparison, Operation, Running, running
from bench.results import Figure, Result
from bench.systems import BASELINE, CASTY, FUNCTION, POSTGRES, System, UnavailableError
from bench.tpcc.checks import CheckFailedError, check_agreement
from bench.tpcc.generator import Generator
from bench.tpcc.model import DISTRICTS
from bench.tpcc.workload import COMPARED_REPLIES, Preparation
from bench.worker import Options, Sample

ACTORS: Final = System(CASTY.name, "casty_tpcc", ("tpcc",))
OPERATIONS: Final = (Operation("mix", 32, seconds=1.5), Operation("mix", seconds=0.5))
AUDIT: Final = Operation("audit", seconds=0)


async def measure(
    baseline: str | None, options: Options, rounds: int, complain: Callable[[str], None]
) -> tuple[list[Result], list[Figure]]:
    """Return the throughput results and the load times, once every check has passed.

    Loading takes too long to restart the systems between rounds, as other comparisons do.

    Raises:
        CheckFailedError: A system could not run, disagreed with PostgreSQL, or has inconsistent data.
    """
    systems = [ACTORS, POSTGRES, FUNCTION]
    if baseline:
        systems.insert(1, ACTORS._replace(name=BASELINE.name, checkout=baseline))
    hash_seed = random.getrandbits(32)
    async with AsyncExitStack() as stack:
        workers: list[Running] = []
        prepared: dict[str, Preparation] = {}
        for system in reversed(systems):  # PostgreSQL first, to fail early if it is not installed
            with _required(system):
                worker = await stack.enter_async_context(running(system, "tpcc", options, hash_seed))
            workers.append(worker)
            prepared[system.name] = json.loads(worker.child.listen)
            print(f"{system.name} loaded in {prepared[system.name]['load_seconds']:.1f} s", flush=True)
        check_agreement({name: each["digests"] for name, each in prepared.items()}, POSTGRES.name)
        print(f"All systems agree on {COMPARED_REPLIES:,} replies and on the resulting data.", flush=True)

        comparison = Comparison("tpcc", OPERATIONS, rounds, complain)
        results = []
        for operation in OPERATIONS:
            samples: dict[str, list[Sample]] = {system.name: [] for system in systems}
            await comparison.measure(workers, operation, rounds, samples)
            if failed := [name for name, own in samples.items() if len(own) < rounds]:
                raise CheckFailedError(f"{', '.join(failed)} did not complete all rounds")
            results.append(Result("tpcc", operation.name, operation.in_flight, samples))

        for worker in workers:
            with _required(worker.system):
                await worker.measure(AUDIT)
        print("The consistency conditions hold on all systems.", flush=True)

    load_times = [
        Figure(f"loading the warehouse into {name}", prepared[name]["load_seconds"], None, "s")
        for name in (CASTY.name, POSTGRES.name)
    ]
    return results, load_times


def notes(scale: float) -> list[str]:
    """Return the published notes on the size of the data, and on how each system runs the workload."""
    sizes = Generator(scale)
    customers = len(DISTRICTS) * sizes.district_size
    return [
        f"The warehouse starts with {sizes.item_count:,} items, {customers:,} customers and as many orders",
        f"{CASTY.name}: serializable; the callers share one client",
        f"{POSTGRES.name}: prepared statements at READ COMMITTED, a connection per caller, and COPY to load",
        f"{FUNCTION.name}: that PostgreSQL, with New-Order and Payment in stored functions",
    ]


@contextmanager
def _required(system: System) -> Iterator[None]:
    """Turn a worker's failure into a failure of the group, because skipping a system would skip its checks."""
    try:
        yield
    except UnavailableError as error:
        raise CheckFailedError(f"{system.name}: {error}") from error
