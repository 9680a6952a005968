"""A replicated actor that runs functions supplied by a test, and a virtual-time cluster that hosts it."""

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

registered: list[Script] = []


@dataclass(frozen=True)
class Do(Request[Any]):
    script: int


@dataclass(frozen=True)
class Read(Query[Any]):
    script: int


def do(script: Script) -> Do:
    """Return a message that makes `Scripted` run `script` and reply with its result."""
    registered.append(script)
    return Do(len(registered) - 1)


def read(script: Script) -> Read:
    return Read(do(script).script)


def note(value: object) -> Do:
    """Return a message that appends `value` to `Scripted.notes`."""
    return do(lambda self, ctx: self.notes.append(value))


def echo(value: object) -> Do:
    return do(lambda self, ctx: value)


def _count(self: Scripted, ctx: Context) -> int:
    self.value = count = (self.value or 0) + 1
    return count


NOTES = read(lambda self, ctx: self.notes)
ADD = do(_count)
"""A message that increments `Scripted.value` and replies with the new value."""
COUNT = read(lambda self, ctx: self.value or 0)
STOP = do(lambda self, ctx: ctx.stop())


class Scripted(ReplicatedActor[Do | Read]):
    def __init__(self) -> None:
        self.notes: list[Any] = []
        self.value: Any = None
        self.rows = Table[Any, Any]()

    async def receive(self, msg: Do | Read, ctx: Context) -> None:
        result = registered[msg.script](self, ctx)
        ctx.reply(await result if inspect.isawaitable(result) else result)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("it", Scripted)


@dataclass
class World:
    """Three members, which can each run a different application version, and the test's non-member node."""

    cluster: testing.Cluster
    client: DistributedActorSystem = field(init=False)
    _versions: dict[str, Setup] = field(init=False)

    async def start(self, setup: Setup = setup, **options: Any) -> None:
        self._versions = dict.fromkeys(("n1", "n2", "n3"), setup)
        self.client = await self.cluster.start(3, lambda it: self._versions[str(it.node_id)](it), **options)

    async def deploy(self, setup: Setup, *nodes: str) -> None:
        """Restart `nodes`, or all members if none are given, with the version that `setup` declares."""
        for node in nodes or list(self._versions):
            self._versions[node] = setup
            await self.cluster.restart(node)

    async def ask(self, name: str, message: object) -> Any:
        return await (await self.client.lookup(name, timeout=30)).ask(message, timeout=30)

    async def operate(self, op: str, **fields: object) -> Any:
        """Send an operator request to the leader's `$replicas` actor, and return the reply."""
        return await self.client.ref("$replicas", node=await self.cluster.leader()).ask({"op": op, **fields})

    async def fail_over(self) -> None:
        await self.cluster.kill(leader := await self.cluster.leader())
        await asyncio.sleep(5)
        await self.cluster.restart(leader)
