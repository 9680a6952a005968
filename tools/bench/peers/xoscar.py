"""xoscar: a message to an actor is a call of its method."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import xoscar

from bench.worker import Options, Worker, colleague, free_ports


class Counter(xoscar.Actor):
    """Counts its messages."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    async def add(self, number: int) -> None:
        self.count += 1

    async def total(self, number: int) -> int:
        return self.count


def asking(counter: Any) -> Any:
    async def ask(count: int) -> None:
        for _ in range(count):
            await counter.total(-1)

    return ask


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    pool = await xoscar.create_actor_pool(f"127.0.0.1:{free_ports(1)[0]}", n_process=0)
    async with pool:
        address = pool.external_address
        counter = await xoscar.create_actor(Counter, address=address)

        async def send(count: int) -> None:
            for number in range(count):
                await counter.add.tell(number)
            await counter.total(-1)

        async def spawn(count: int) -> None:
            for _ in range(count):
                fresh = await xoscar.create_actor(Counter, address=address)
                await fresh.total(-1)
                await xoscar.destroy_actor(fresh)

        yield Worker({"send": send, "ask": asking(counter), "spawn": spawn})


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    async with await colleague("xoscar", "server", options) as server:
        counter = await xoscar.actor_ref(address=server.listen, uid="counter")
        yield Worker({"ask": asking(counter)}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    pool = await xoscar.create_actor_pool(f"127.0.0.1:{free_ports(1)[0]}", n_process=0)
    async with pool:
        await xoscar.create_actor(Counter, address=pool.external_address, uid="counter")
        yield Worker(ready=pool.external_address)
