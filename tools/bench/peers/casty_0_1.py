"""casty 0.1 from PyPI: another project with the same API, in pure Python."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from bench.worker import Cluster, Options, Worker, colleague, free_ports
from casty import Actor, ActorSystem, DistributedActorSystem


class Counter(Actor[int]):
    """Counts its messages. Replies with the count to a negative number."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: Any) -> None:
        if msg < 0:
            ctx.reply(self.count)
        else:
            self.count += 1


def asking(counter: Any) -> Any:
    async def ask(count: int) -> None:
        for _ in range(count):
            await counter.ask(-1)

    return ask


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem() as system:
        counter = await system.spawn(Counter)

        async def send(count: int) -> None:
            for number in range(count):
                await counter.send(number)
            await counter.ask(-1)

        yield Worker({"send": send, "ask": asking(counter)})


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    async with (
        await colleague("casty_0_1", "server", options) as server,
        DistributedActorSystem("127.0.0.1", free_ports(1)[0], [server.listen], 2) as node,
    ):
        counter = None
        while counter is None:
            counter = await node.lookup("counter")
        yield Worker({"ask": asking(counter)}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    port = free_ports(1)[0]
    async with DistributedActorSystem("127.0.0.1", port, [], 2) as node:
        await node.spawn(Counter, name="counter")
        yield Worker(ready=f"127.0.0.1:{port}")


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        members = []
        for number in range(options["nodes"]):
            seeds = [member.listen for member in members]
            member = await colleague("casty_0_1", "member", options, number=number, seeds=seeds)
            members.append(await stack.enter_async_context(member))
        yield Cluster(members)


@asynccontextmanager
async def member(options: Options, number: int, seeds: list[str]) -> AsyncIterator[Worker]:
    port = free_ports(1)[0]
    with tempfile.TemporaryDirectory() as folder:
        async with DistributedActorSystem(
            "127.0.0.1", port, seeds, options["nodes"], persistence_dir=folder, node_id=f"n{number}"
        ) as node:

            async def apply(command: object) -> None:
                await asyncio.sleep(0)

            async def append(count: int) -> None:
                for _ in range(count):
                    if not await node.append_command(options["command"]):
                        raise RuntimeError("the command was not committed")

            node.set_apply_callback(apply)
            yield Worker({"append": append}, f"127.0.0.1:{port}", role="leader", leads=lambda: node.is_leader)
