"""Actors that ask themselves, or each other in a cycle (guarantees.md)."""

import asyncio

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorFailedError, ReentrancyError
from casty.system import ActorSystem


class Selfish(Actor[str]):
    """An actor that asks itself, either directly or from another task."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        match msg:
            case "own task":
                try:
                    await ctx.self_ref.ask("name", timeout=None)
                except ReentrancyError as error:
                    ctx.reply(error)
            case "side task":
                self.side = asyncio.create_task(self.ask_aside(ctx))
            case _:
                ctx.reply("selfish")

    async def ask_aside(self, ctx: Context[str]) -> None:
        ctx.reply(await ctx.self_ref.ask("name"))


async def test_an_actor_that_asks_itself_fails_at_once(system: ActorSystem) -> None:
    """[ACTOR-14] The ask fails whether the actor was idle or busy when the message arrived."""
    selfish = await system.spawn(Selfish, name="selfish")
    idle = await selfish.ask("own task", timeout=None)
    await selfish.send("name")
    busy = await selfish.ask("own task", timeout=None)
    for error in (idle, busy):
        text = "actor selfish asked itself from its own task, which would deadlock; use send() instead"
        assert (type(error), str(error)) == (ReentrancyError, text)


async def test_an_actor_may_ask_itself_from_another_task(system: ActorSystem) -> None:
    """[ACTOR-14]"""
    selfish = await system.spawn(Selfish)
    assert await selfish.ask("side task") == "selfish"


async def test_an_actor_that_asks_itself_while_it_starts_fails_at_once(system: ActorSystem) -> None:
    """[ACTOR-14] An actor that asks itself in `on_start` gets `ReentrancyError` instead of deadlocking
    `spawn`.
    """

    class Hasty(Actor[str]):
        async def on_start(self) -> None:
            with pytest.raises(ReentrancyError):
                await self.context.self_ref.ask("anything", timeout=None)

        async def receive(self, msg: str, ctx: Context[str]) -> None: ...

    await system.spawn(Hasty)


class Circle(Actor[str]):
    """An actor that forwards each ask to the next actor in a ring."""

    def __init__(self, timeout: float | None) -> None:
        self.timeout = timeout
        self.next: ActorRef[str] | None = None

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        assert self.next is not None
        ctx.reply(await self.next.ask(msg, timeout=self.timeout))


async def test_ask_cycle_times_out_and_names_the_busy_actor(system: ActorSystem) -> None:
    """[ACTOR-14]"""
    first = Circle(timeout=None)
    second = Circle(timeout=0.001)
    second.next = await system.spawn(lambda: first, name="first")
    first.next = await system.spawn(lambda: second, name="second")
    text = "AskTimeoutError: actor first did not reply to str in 0.001 s: still queued"
    with pytest.raises(ActorFailedError, match=text):
        await second.next.ask("round")
