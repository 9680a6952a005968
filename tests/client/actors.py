"""What the members of these tests run, and the addresses of a `Cluster`."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from casty import (
    Actor,
    ActorRef,
    Context,
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    StateMachine,
)
from casty.testing import Cluster
from casty.types import LogPosition

request_id: ContextVar[str] = ContextVar("request_id", default="none")


@dataclass(frozen=True)
class Add(Request[int]):
    amount: int = 1


@dataclass(frozen=True)
class Get(Query[int]):
    pass


@dataclass(frozen=True)
class Do(Request[Any]):
    """See `_do`."""

    what: str
    value: Any = None


@dataclass(frozen=True)
class Read(Do, Query[Any]):
    pass


def _do(msg: Do, own: ActorRef[Any]) -> object:
    match msg.what:
        case "echo":
            return msg.value
        case "bytes":
            return bytes(msg.value)
        case "ref":
            return own
        case "context":
            return request_id.get()
        case _:
            raise ValueError(msg.what)


class Counter(ReplicatedActor[Add | Get | Do]):
    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: Add | Get | Do, ctx: ReplicatedContext[Add | Get | Do]) -> None:
        self.count += msg.amount if isinstance(msg, Add) else 0
        ctx.reply(_do(msg, ctx.self_ref) if isinstance(msg, Do) else self.count)


class Notebook(Actor[int | Do]):
    """Keeps the numbers that it gets."""

    def __init__(self) -> None:
        self.numbers: list[int] = []

    async def receive(self, msg: int | Do, ctx: Context[int | Do]) -> None:
        match msg:
            case int():
                self.numbers.append(msg)
            case Do("numbers"):
                ctx.reply(self.numbers)
            case Do("add to", ref):
                ctx.reply(await ref.ask(Add()))
            case Do("hang"):
                await asyncio.Event().wait()
            case _:
                ctx.reply(_do(msg, ctx.self_ref))


class Total(StateMachine[int, int]):
    """Adds numbers, and refuses negative ones."""

    total = 0

    def apply(self, command: int, at: LogPosition) -> int:
        if command < 0:
            raise ValueError("negative")
        self.total += command
        return self.total

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, data: bytes) -> None:
        self.total = int(data)


def setup(system: DistributedActorSystem) -> None:
    system.register_type(Fraction, "fraction", encode=str, decode=Fraction)
    system.replicate("counter", Counter)
    system.replicate("total", Total())


def seeds_of(cluster: Cluster) -> dict[str, str]:
    """The address of each member."""
    nodes = cluster.computers
    return dict(zip(nodes.names, nodes.seeds, strict=True))
