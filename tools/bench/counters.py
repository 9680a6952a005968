"""The counter workload of the `client` group: one process increments and reads replicated counters.

This module uses the standard library only, like `bench.worker`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched, cycle
from random import Random
from typing import Final

from bench.worker import Request, Roles, Sample, Worker, repeated

KEYS: Final = 1000
IN_FLIGHT: Final = 64
"""At most this many calls are open at a time."""
CLIENTS: Final = 32
"""The number of clients in `add_by_clients`, each with one call in flight."""
OBSERVERS: Final = 1000


class Counters:
    """Measures the counters of a system, and checks them against the acknowledged increments.

    `add` adds one to the counter with a number below KEYS, and `read` returns it. Each counter starts at zero.
    `servers` tells the processes of the servers before each measurement. `add_alone` is `add` by a client
    without another open call, if that differs.
    """

    def __init__(
        self,
        add: Callable[[int], Awaitable[object]],
        read: Callable[[int], Awaitable[int]],
        servers: Callable[[], Awaitable[Roles]],
        add_alone: Callable[[int], Awaitable[object]] | None = None,
    ) -> None:
        self.ready = "ready"
        self._add, self._read, self._servers = add, read, servers
        self._add_alone = add_alone or add
        self._acknowledged = [0] * KEYS
        self._keys = cycle(Random(0).choices(range(KEYS), k=100 * KEYS))

    async def measure(self, request: Request) -> Sample | None:
        """Raises RuntimeError if a counter is wrong. Only the requested work is timed."""
        if not any(self._acknowledged):  # so that no measurement creates a counter
            await for_each(range(KEYS), lambda key: self._increment(self._add, key))
        works = {
            "add": repeated(lambda: self._increment(self._add, next(self._keys))),
            "add_by_clients": repeated(lambda: self._increment(self._add_alone, next(self._keys))),
            "query": repeated(lambda: self._check(next(self._keys))),
        }
        sample = await Worker(works, others=await self._servers(), role="client").measure(request)
        if request["work"] != "query":  # which has checked each reply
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
