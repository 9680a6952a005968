"""A random workload for `$kv`, with little enough concurrency to check its history for linearizability."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from conformance.harness.tasks import task_group
from conformance.harness.workload.session_client import REPLICATED, SessionClient
from conformance.history.operation import Operation
from conformance.history.plan import MIXES, Keys, Plan

CLIENTS_MAX = 6
"""The maximum number of clients. Checking takes time exponential in the number of concurrent operations."""


@dataclass(frozen=True, slots=True)
class Load:
    """The shape of a workload: its numbers of clients and keys, and its pace."""

    clients: int = 4
    keys: int = 3
    """The number of keys in use at any time."""
    operations_per_key: int = 150
    """The number of operations after which a key is replaced, to keep each key's history short."""
    pause: tuple[float, float] = (0.0, 0.01)
    """The range of the random delay between a client's operations, in seconds."""
    has_sessions: bool = False
    """Whether two thirds of the keys are replicated counters, whose increments apply exactly once."""

    def __post_init__(self) -> None:
        if not 1 <= self.clients <= CLIENTS_MAX:
            msg = f"clients must be 1 to {CLIENTS_MAX}, not {self.clients}: the check takes exponential time"
            raise ValueError(msg)


async def run_workload(
    addresses: Mapping[str, str],
    rng: Random,
    now: Callable[[], float],
    enough: Callable[[list[Operation]], bool],
    *,
    load: Load | None = None,
    history: list[Operation] | None = None,
    size: int = 3,
    attempt_seconds: float = 0.5,
    timeout: float = 5.0,
) -> list[Operation]:
    """Run concurrent clients until `enough(history)` is true, and return the operations in completion order.

    If a list is passed as `history`, it is filled as operations complete, so that the caller can watch it.
    Operations in flight at the end are allowed to finish. Do not cancel a workload whose history will be
    checked, because a cancelled operation would be missing from it.
    """
    load = load or Load()
    drawn = Random(rng.random())
    kinds = (REPLICATED, REPLICATED, "text") if load.has_sessions else (*MIXES,)
    plan = Plan(drawn, Keys(drawn, load.keys, load.operations_per_key, kinds))
    done: list[Operation] = [] if history is None else history

    async def work(number: int) -> None:
        own = Random(f"{seed} {number}")
        client = SessionClient(
            number,
            addresses,
            now,
            own,
            size=size,
            attempt_seconds=attempt_seconds,
            timeout=timeout,
        )
        try:
            while not enough(done):
                operation = await client.run(*plan.next(number))
                plan.learn(operation)
                done.append(operation)
                await asyncio.sleep(own.uniform(*load.pause))
        finally:
            await client.close()

    seed = rng.random()
    async with task_group() as group:
        for number in range(1, load.clients + 1):
            group.create_task(work(number))
    return done
