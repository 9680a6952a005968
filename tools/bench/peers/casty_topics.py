"""The benchmark adapter for Casty's topics."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from bench.peers.casty import certificates
from bench.publishing import AUDIENCES, DONE, Countdown, Said, publishing
from bench.worker import Options, Worker, start_worker
from casty import DistributedActorSystem, Gap


def node(options: Options, name: str, *seeds: str) -> DistributedActorSystem:
    return DistributedActorSystem("127.0.0.1", 0, seeds, node_id=name, member=False, tls=certificates(options))


@asynccontextmanager
async def topics(options: Options) -> AsyncIterator[Worker]:
    async with (
        await start_worker("casty_topics", "subscribers", options) as other,
        node(options, "b", other.listen) as system,
        system.topic(DONE, int).subscribe() as answers,
    ):
        done = partial(anext, answers)
        workloads = {name: publishing(system.topic(name, Said).publish, done) for name in AUDIENCES}
        yield Worker(workloads, others={"subscribers": [other.pid]}, role="publisher")


@asynccontextmanager
async def subscribers(options: Options) -> AsyncIterator[Worker]:
    async def read(events: AsyncIterator[Said | Gap], countdown: Countdown) -> None:
        async for event in events:
            if isinstance(event, Gap):
                raise RuntimeError(f"a subscriber has missed messages: {event}")
            if not event.left:
                await countdown.arrive()

    async with asyncio.TaskGroup() as tasks, node(options, "a") as system, AsyncExitStack() as stack:
        for name, size in AUDIENCES.items():
            countdown = Countdown(size, partial(system.topic(DONE, int).publish, 0))
            for _ in range(size):
                events = await stack.enter_async_context(system.topic(name, Said).subscribe())
                tasks.create_task(read(events, countdown))
        yield Worker(ready=str(system.listen))
