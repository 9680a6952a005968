"""Casty itself, from this checkout."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from bench.worker import Cluster, Options, Worker, colleague
from casty import TLS, Actor, ActorRef, ActorSystem, Context, DistributedActorSystem


class Counter(Actor[int]):
    """Counts its messages. Replies with the count to a negative number."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        if msg < 0:
            ctx.reply(self.count)
        else:
            self.count += 1


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem() as system:
        counter = await system.spawn(Counter)

        async def send(count: int) -> None:
            for number in range(count):
                await counter.send(number)
            await counter.ask(-1)

        async def spawn(count: int) -> None:
            for _ in range(count):
                fresh = await system.spawn(Counter)
                await fresh.ask(-1)
                await system.stop(fresh)

        yield Worker({"send": send, "ask": asking(counter), "spawn": spawn})


def asking(counter: ActorRef[int]) -> Any:
    async def ask(count: int) -> None:
        for _ in range(count):
            await counter.ask(-1)

    return ask


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    async with (
        await colleague("casty", "server", options) as server,
        DistributedActorSystem(
            "127.0.0.1", 0, [server.listen], 1, node_id="b", member=False, tls=certificates(options)
        ) as node,
    ):
        counter = await node.lookup("counter", Counter, timeout=10)
        yield Worker({"ask": asking(counter)}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    async with DistributedActorSystem(
        "127.0.0.1", 0, [], 1, node_id="a", member=False, tls=certificates(options)
    ) as node:
        await node.spawn(Counter, name="counter")
        yield Worker(ready=str(node.listen))


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        seeds: list[str] = []
        members = []
        for number in range(options["nodes"]):
            member = await colleague("casty", "member", options, number=number, seeds=seeds[:1])
            members.append(await stack.enter_async_context(member))
            seeds.append(member.listen)
        yield Cluster(members)


@asynccontextmanager
async def member(options: Options, number: int, seeds: list[str]) -> AsyncIterator[Worker]:
    command = options["command"]
    with tempfile.TemporaryDirectory() as folder:
        async with DistributedActorSystem(
            "127.0.0.1",
            0,
            seeds,
            options["nodes"],
            node_id=f"n{number}",
            persistence_dir=folder,
            tls=certificates(options),
        ) as node:
            node.set_apply_callback(lambda command: None)

            async def append(count: int) -> None:
                for _ in range(count):
                    if not await node.append_command(command):
                        raise RuntimeError("leadership was lost")

            async def execute(count: int) -> None:
                for _ in range(count):
                    await node.execute(command)

            async def read(count: int) -> None:
                for _ in range(count):
                    await node.read_barrier()

            works = {"append": append, "execute": execute, "read": read}
            yield Worker(works, ready=str(node.listen), role="leader", leads=lambda: node.is_leader)


def certificates(options: Options) -> TLS | None:
    folder = options["tls"]
    return TLS(f"{folder}/n1.pem", f"{folder}/n1.pem", f"{folder}/authority.pem") if folder else None
