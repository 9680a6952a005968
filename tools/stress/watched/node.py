"""What runs in each node: the HTTP port, and a replicated actor that sends to whichever actor it is told."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext


class Sender(ReplicatedActor[str]):
    """Each message adds an entry to the log. Unless it is empty, it names an actor that gets a message."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        self.count += 1
        if msg:
            await ctx.ref(msg).send("hello")
        ctx.reply(self.count)


@asynccontextmanager
async def serve(system: DistributedActorSystem, http: str) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Runs the node, with its metrics at the address `http`."""
    system.replicate("sender", Sender)
    async with system:
        await system.serve_http(http)
        yield dict
