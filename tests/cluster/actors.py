"""Actors and messages that several cluster tests use."""

import asyncio
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from casty import Actor, ActorRef, ActorSystem, Context


async def spawned[A: Actor[Any]](system: ActorSystem, actor: A, name: str) -> A:
    """Spawn an existing actor instance under `name` and return it, so that the test can inspect its state."""
    await system.spawn(lambda: actor, name=name)
    return actor


class Color(Enum):
    RED = "red"
    BLUE = 2


@dataclass(frozen=True)
class Point:
    x: int
    y: int = 0


@dataclass
class Nested:
    point: Point
    color: Color = Color.RED
    more: list[Point] = field(default_factory=list[Point])


@dataclass(frozen=True)
class Add:
    amount: int


@dataclass(frozen=True)
class Total:
    pass


class Counter(Actor[Add | Total]):
    """An actor that sums the amounts of `Add` messages, and replies to `Total` with the sum."""

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: Add | Total, ctx: Context[Add | Total]) -> None:
        match msg:
            case Add(amount):
                self.total += amount
            case Total():
                ctx.reply(self.total)


class Echo(Actor[Any]):
    """An actor that replies with the message it received."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(msg)


class Keeper(Actor[Any]):
    """An actor that records its messages in `kept`, in order, and replies with None."""

    def __init__(self) -> None:
        self.kept: list[Any] = []
        self.has_more = asyncio.Event()

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        self.kept.append(msg)
        self.has_more.set()
        ctx.reply(None)

    async def until(self, count: int, seconds: float = 20.0) -> list[Any]:
        """Wait until at least `count` messages have arrived, and return all of them."""
        async with asyncio.timeout(seconds):
            while len(self.kept) < count:
                self.has_more.clear()
                await self.has_more.wait()
        return self.kept


class Mute(Actor[Any]):
    """An actor that never replies. It saves each message's context in `asked`, so that the test can reply."""

    def __init__(self) -> None:
        self.asked: list[Context[Any]] = []
        self.came = asyncio.Event()

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        self.asked.append(ctx)
        self.came.set()


class Clumsy(Actor[Any]):
    """An actor that raises a RuntimeError for every message, and keeps running."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        raise RuntimeError(msg)

    def on_error(self, exc: Exception) -> bool:
        return True


class Quitter(Actor[Any]):
    """An actor that stops on its first message, without replying."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.stop()


class Odd(Actor[Any]):
    """An actor that replies to "object" with an unserializable value, and to a number with that many bytes."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(object() if msg == "object" else bytes(msg))


@dataclass(frozen=True)
class Introduce:
    to: ActorRef[Any]


class Host(Actor[Introduce | str]):
    """An actor that exchanges refs: it greets the ref in `Introduce`, or replies with a child's ref
    or its own.
    """

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        match msg:
            case Introduce(to):
                await to.send("hello")
                ctx.reply(to)
            case "spawn":
                ctx.reply(await ctx.spawn(Counter))
            case _:
                ctx.reply(ctx.self_ref)
