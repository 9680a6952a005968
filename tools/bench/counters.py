"""The counter workload of the `client` group: one process increments and reads replicated counters.

This module uses the standard library only, like `bench.worker`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched, cycle
from random import Random
from typing import Final

from bench.worker import Request, Roles, Sample, Worker, repeated

KEYS: Final = 1000
IN_FLIGHT: Final = 64
"""The maximum number of concurrent calls."""
CLIENTS: Final = 32
"""The number of clients in `add_by_clients`, each with one call in flight."""
OBSERVERS: Final = 1000


class Counters:
    """The counter workload, which times a system and verifies its counters against the acknowledged increments.

    Args:
        add: Increments the counter with a given key below `KEYS`. Counters start at zero.
        read: Returns the value of a counter.
        servers: Returns the servers' process ids by role. It is called before each measurement.
        add_alone: Like `add`, but through a client with no other call in flight. Defaults to `add`.
    """

    def __init__(
        self,
        add: Callable[[int], Awaitable[object]],
        read: Callable[[int], Awaitable[int]],
        servers: Callable[[], Awaitable[Roles]],
        add_alone: Callable[[int], Awaitable[object]] | None = None,
    ) -> None:
        self.ready = "ready"
        self._add = add
        self._read = read
        self._servers = servers
        self._add_alone = add_alone or add
        self._acknowledged = [0] * KEYS
        self._keys = cycle(Random(0).choices(range(KEYS), k=100 * KEYS))

    async def measure(self, request: Request) -> Sample | None:
        """Time the requested workload, then verify the counters. Raise RuntimeError if one is wrong."""
        if not any(self._acknowledged):  # so that no measurement creates a counter
            await for_each(range(KEYS), lambda key: self._increment(self._add, key))
        workloads = {
            "add": repeated(lambda: self._increment(self._add, next(self._keys))),
            "add_by_clients": repeated(lambda: self._increment(self._add_alone, next(self._keys))),
            "query": repeated(lambda: self._check(next(self._keys))),
        }
        sample = await Worker(workloads, others=await self._servers(), role="client").measure(request)
        if request["work"] != "query":  # the query workload verifies every reply itself
            await for_each(range(KEYS), self._check)
        return sample

    async def _increment(self, add: Callable[[int], Awaitable[object]], key: int) -> None:
        await add(key)
        self._acknowledged[key] += 1

    async def _check(self, key: int) -> None:
        found = await self._read(key)
        if found != self._acknowledged[key]:
            raise RuntimeError(f"counter {key} is {found} after {self._acknowledged[key]} increments")


async def for_each[T](items: Iterable[T], call: Callable[[T], Awaitable[None]]) -> None:
    for batch in batched(items, IN_FLIGHT):
        await asyncio.gather(*map(call, batch))
