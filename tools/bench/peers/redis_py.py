"""The benchmark adapter for redis-py's asyncio pub/sub, on a Redis server that it starts."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import redis.asyncio

from bench.publishing import AUDIENCES, DONE, Countdown, Said, publishing
from bench.worker import Options, Worker, free_ports, start_worker


@asynccontextmanager
async def topics(options: Options, *, is_pipelined: bool = False) -> AsyncIterator[Worker]:
    [port] = free_ports(1)
    arguments = ("--bind", "127.0.0.1", "--port", str(port), "--save", "")
    server = await asyncio.create_subprocess_exec("redis-server", *arguments, stdout=asyncio.subprocess.DEVNULL)
    try:
        async with (
            subscribed(port, DONE) as (client, messages),
            await start_worker("redis_py", "subscribers", options, port=port) as other,
        ):
            pipeline = client.pipeline(transaction=False)

            async def publish(name: str, said: Said) -> None:
                if not is_pipelined:
                    await client.publish(name, json.dumps(vars(said)))
                    return
                pipeline.publish(name, json.dumps(vars(said)))
                if not said.left:
                    await pipeline.execute()

            workloads = {
                name: publishing(partial(publish, name), partial(anext, messages)) for name in AUDIENCES
            }
            yield Worker(
                workloads, others={"subscribers": [other.pid], "server": [server.pid]}, role="publisher"
            )
    finally:
        server.terminate()
        await server.wait()


@asynccontextmanager
async def subscribed(port: int, *channels: str) -> AsyncIterator[tuple[Any, AsyncIterator[Any]]]:
    """Yield a client, and the messages of some channels, once the server has confirmed the subscription."""
    async with redis.asyncio.Redis(host="127.0.0.1", port=port) as client, client.pubsub() as pubsub:
        while True:
            with suppress(redis.ConnectionError):
                await pubsub.subscribe(*channels)
                break
            await asyncio.sleep(0.05)
        messages = pubsub.listen()
        for _ in channels:
            await anext(messages)
        yield client, messages


@asynccontextmanager
async def subscribers(options: Options, port: int) -> AsyncIterator[Worker]:
    """Share one connection among the subscribers, and decode each message once, which is Redis's best case."""
    queues = {name: [asyncio.Queue[Said]() for _ in range(size)] for name, size in AUDIENCES.items()}

    async def read(queue: asyncio.Queue[Said], countdown: Countdown) -> None:
        while True:
            if not (await queue.get()).left:
                await countdown.arrive()

    async def pass_on() -> None:
        async for message in messages:
            said = Said(**json.loads(message["data"]))
            for queue in queues[message["channel"].decode()]:
                queue.put_nowait(said)

    async with subscribed(port, *AUDIENCES) as (client, messages), asyncio.TaskGroup() as group:
        tasks = [group.create_task(pass_on())]
        for audience in queues.values():
            countdown = Countdown(len(audience), partial(client.publish, DONE, 0))
            tasks += [group.create_task(read(queue, countdown)) for queue in audience]
        yield Worker()
        for task in tasks:
            task.cancel()
