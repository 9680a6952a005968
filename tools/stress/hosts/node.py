"""The application on each node: a replicated actor that stores every message it receives."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext


@dataclass(frozen=True)
class Read(Query[list[str]]):
    pass


class Notes(ReplicatedActor[str | Read]):
    def __init__(self) -> None:
        self.notes: list[str] = []

    async def receive(self, msg: str | Read, ctx: ReplicatedContext[str | Read]) -> None:
        if isinstance(msg, str):
            self.notes.append(msg)
        ctx.reply(self.notes)


@asynccontextmanager
async def serve(system: DistributedActorSystem) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run the node with the `Notes` actor."""
    system.replicate("notes", Notes)
    async with system:
        yield dict
