"""The work of the group `client`: one process adds to counters on several servers, and reads them.

This module uses the standard library only, like `bench.worker`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import batched, cycle
from random import Random
from typing import Final

from bench.worker import Request, Roles, Sample, Work, Worker

KEYS: Final = 1000
IN_FLIGHT: Final = 64
"""At most this many calls are open at a time."""


class Counters:
    """Measures the counters of a system, and checks them against the acknowledged increments.

    `add` adds one to the counter with a number below KEYS, and `read` returns it. Each counter starts at zero.
    `servers` tells the processes of the servers before each measurement.
    """

    def __init__(
        self,
        add: Callable[[int], Awaitable[object]],
        read: Callable[[int], Awaitable[int]],
        servers: Callable[[], Awaitable[Roles]],
    ) -> None:
        self.ready = "ready"
        self._add, self._read, self._servers = add, read, servers
        self._acknowledged = [0] * KEYS
        self._keys = cycle(Random(0).choices(range(KEYS), k=100 * KEYS))

    async def measure(self, request: Request) -> Sample | None:
        """Raises RuntimeError if a counter is wrong. Only the requested work is timed."""
        if not any(self._acknowledged):
            await _for_each_key(self._increment)  # so that no measurement creates a counter
        works = {
            "add": self._repeated(self._increment, self._keys.__next__),
            "add_to_one": self._repeated(self._increment, lambda: 0),
            "query": self._repeated(self._check, self._keys.__next__),
        }
        sample = await Worker(works, others=await self._servers(), role="client").measure(request)
        if request["work"] != "query":  # which has checked each reply
            await _for_each_key(self._check)
        return sample

    @staticmethod
    def _repeated(call: Callable[[int], Awaitable[None]], key: Callable[[], int]) -> Work:
        async def work(count: int) -> None:
            for _ in range(count):
                await call(key())

        return work

    async def _increment(self, key: int) -> None:
        await self._add(key)
        self._acknowledged[key] += 1

    async def _check(self, key: int) -> None:
        found = await self._read(key)
        if found != self._acknowledged[key]:
            raise RuntimeError(f"counter {key} is {found} after {self._acknowledged[key]} increments")


async def _for_each_key(call: Callable[[int], Awaitable[None]]) -> None:
    for keys in batched(range(KEYS), IN_FLIGHT):
        await asyncio.gather(*map(call, keys))
