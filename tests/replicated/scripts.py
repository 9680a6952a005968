"""A replicated actor that runs the functions of a test, and a cluster with it in virtual time."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from casty import (
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
    testing,
)
from casty.testing.cluster import Setup

type Context = ReplicatedContext[Any]
type Script = Callable[[Scripted, Context], object]

_scripts: list[Script] = []


@dataclass(frozen=True)
class Do(Request[Any]):
    script: int


@dataclass(frozen=True)
class Read(Query[Any]):
    script: int


def do(script: Script) -> Do:
    """A message that runs the function. The reply is its result."""
    _scripts.append(script)
    return Do(len(_scripts) - 1)


def read(script: Script) -> Read:
    return Read(do(script).script)


def note(value: object) -> Do:
    """A message that adds the value to `notes`."""
    return do(lambda self, ctx: self.notes.append(value))


def echo(value: object) -> Do:
    return do(lambda self, ctx: value)


def _count(self: Scripted, ctx: Context) -> int:
    self.value = count = (self.value or 0) + 1
    return count


NOTES = read(lambda self, ctx: self.notes)
ADD = do(_count)
"""Adds 1 to `value`, and replies with the sum."""
COUNT = read(lambda self, ctx: self.value or 0)
STOP = do(lambda self, ctx: ctx.stop())


class Scripted(ReplicatedActor[Do | Read]):
    def __init__(self) -> None:
        self.notes: list[Any] = []
        self.value: Any = None
        self.rows = Table[Any, Any]()

    async def receive(self, msg: Do | Read, ctx: Context) -> None:
        result = _scripts[msg.script](self, ctx)
        ctx.reply(await result if inspect.isawaitable(result) else result)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("it", Scripted)


@dataclass
class World:
    """Three members, each with its own version of the program, and the test's own node."""

    cluster: testing.Cluster
    client: DistributedActorSystem = field(init=False)
    _versions: dict[str, Setup] = field(init=False)

    async def start(self, setup: Setup = setup, **options: Any) -> None:
        self._versions = dict.fromkeys(("n1", "n2", "n3"), setup)
        self.client = await self.cluster.start(3, lambda it: self._versions[str(it.node_id)](it), **options)

    async def deploy(self, setup: Setup, *nodes: str) -> None:
        """Restarts these members, or else all, with another version."""
        for node in nodes or list(self._versions):
            self._versions[node] = setup
            await self.cluster.restart(node)

    async def ask(self, name: str, message: object) -> Any:
        return await (await self.client.lookup(name, timeout=30)).ask(message, timeout=30)

    async def operate(self, op: str, **fields: object) -> Any:
        """Asks `$replicas` on the leader."""
        return await self.client.ref("$replicas", node=await self.cluster.leader()).ask({"op": op, **fields})

    async def fail_over(self) -> None:
        await self.cluster.kill(leader := await self.cluster.leader())
        await asyncio.sleep(5)
        await self.cluster.restart(leader)
