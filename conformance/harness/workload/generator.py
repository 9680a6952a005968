"""The random workload of clients on `$kv`: few operations at a time, so that the history can be checked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from conformance.harness.workload.session_client import REPLICATED, SessionClient
from conformance.history.operation import Operation
from conformance.history.plan import MIXES, Keys, Plan

CLIENTS_MAX = 6
"""The time of the check grows exponentially with the number of overlapping operations."""


@dataclass(frozen=True, slots=True)
class Load:
    """How many clients work, on how many keys, and how fast."""

    clients: int = 4
    keys: int = 3
    """Keys in use at the same time"""
    operations_per_key: int = 150
    """Then a new key replaces it, so that no key has a long history"""
    pause: tuple[float, float] = (0.0, 0.01)
    """Seconds between two operations of a client"""
    has_sessions: bool = False
    """Whether two of three keys are replicated counters. Each increment of these has a known outcome"""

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
    """Lets clients work until `enough` returns True for the history; returns the history in the order of
    returns.

    If a list is given as `history`, it is filled during the work, so that others can watch it. At the end all
    open operations are finished. Do not cancel a workload whose history is checked: a cancelled operation is
    missing."""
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
    async with asyncio.TaskGroup() as group:
        for number in range(1, load.clients + 1):
            group.create_task(work(number))
    return done
