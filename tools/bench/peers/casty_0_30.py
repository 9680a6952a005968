"""The benchmark adapter for casty 0.30 on PyPI, an unrelated project with a Rust core."""

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from bench.worker import Options, Worker, start_worker
from casty import ActorSystem, Askable, Client, Cluster, Context, actor


@dataclass(frozen=True)
class Get(Askable[int]):
    """A request for the counter's value."""


@actor(initial=0)
async def counter(ctx: Context[int, int | Get]) -> None:
    """Count messages in a local variable, which is cheaper than the actor's replicated state."""
    count = 0
    async for message in ctx.inbox:
        if isinstance(message, Get):
            message.reply_to.tell(count)
        else:
            count += 1


def asking(ref: Any) -> Any:
    async def ask(count: int) -> None:
        for _ in range(count):
            await ref.ask(Get())

    return ask


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem() as system:
        ref = system.ref(counter, "one")
        keys = map(str, itertools.count())

        async def send(count: int) -> None:
            for number in range(count):
                ref.tell(number)
            await ref.ask(Get())

        async def spawn(count: int) -> None:
            for key in itertools.islice(keys, count):
                await system.ref(counter, key).ask(Get())
                await system.release(counter, key)

        yield Worker({"send": send, "ask": asking(ref), "spawn": spawn})


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    async with (
        await start_worker("casty_0_30", "server", options) as server,
        Client(seeds=(server.listen,)) as client,
    ):
        yield Worker({"ask": asking(client.ref(counter, "one"))}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem(cluster=Cluster(bind="127.0.0.1:0")) as system:
        await system.ref(counter, "one").ask(Get())
        yield Worker(ready=system.node.address)
