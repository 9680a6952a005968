"""Scheduling of actors: fair shares, no task while idle, and a limited stack (guarantees.md)."""

import asyncio
from contextvars import ContextVar
from typing import Any

from casty.actor import Actor, Context
from casty.system import ActorSystem
from tests.support.actors import Recorder


async def test_a_busy_actor_lets_others_run_after_128_messages(system: ActorSystem) -> None:
    """[ACTOR-4]"""
    recorder = await system.spawn(Recorder)
    for number in range(400):
        await recorder.send(number)
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # one loop iteration in which the actor starts, and one batch
    cell = system._registry.find(recorder.address)
    assert cell is not None
    assert isinstance(cell.actor, Recorder)
    assert len(list(cell.actor.seen)) in (128, 256)


async def test_awaiting_sends_in_a_loop_does_not_starve_the_receiver(system: ActorSystem) -> None:
    """[ACTOR-4] With a plain `asyncio.Queue`, 10,000 awaited puts would never let the consumer run."""
    recorder = await system.spawn(Recorder)
    backlog_max = 0
    cell = system._registry.find(recorder.address)
    assert cell is not None
    for number in range(10_000):
        await recorder.send(number)
        backlog_max = max(backlog_max, len(cell.open_mailbox or ()))
    assert backlog_max <= 1025 + 128


async def test_asking_in_a_loop_does_not_starve_the_others() -> None:
    """[ACTOR-4] `ask` yields periodically, even though none of these calls has to wait."""
    iterations = 0
    counter: asyncio.Handle

    def count_iteration() -> None:
        nonlocal iterations, counter
        iterations += 1
        counter = loop.call_soon(count_iteration)

    loop = asyncio.get_running_loop()
    counter = loop.call_soon(count_iteration)
    async with ActorSystem() as system:
        recorder = await system.spawn(Recorder)
        for _ in range(2560):
            await recorder.ask("list")
    counter.cancel()
    assert iterations >= 10


request: ContextVar[str] = ContextVar("request", default="none")


class Reader(Actor[str]):
    """An actor that sets a context variable to any message but "read", and replies with its value."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg != "read":
            request.set(msg)
        ctx.reply(request.get())


async def test_an_actor_always_has_the_context_variables_of_its_spawner(system: ActorSystem) -> None:
    """[ACTOR-15] [ACTOR-2]"""
    request.set("the spawner's")
    reader = await system.spawn(Reader)
    request.set("the asker's")
    assert await reader.ask("read") == "the spawner's"
    await reader.send("its own")
    assert await reader.ask("read") == "its own"
    assert request.get() == "the asker's"


async def test_an_idle_actor_has_no_task(system: ActorSystem) -> None:
    """[ACTOR-15]"""
    tasks = asyncio.all_tasks()
    recorders = [await system.spawn(Recorder) for _ in range(100)]
    for recorder in recorders:
        await recorder.send("work")
        await recorder.ask("list")
    assert asyncio.all_tasks() <= tasks


async def test_asking_an_idle_actor_takes_no_loop_iteration(system: ActorSystem) -> None:
    """[ACTOR-15]"""
    recorder = await system.spawn(Recorder)
    turned = False

    def count_iteration() -> None:
        nonlocal turned
        turned = True

    asyncio.get_running_loop().call_soon(count_iteration)
    assert await recorder.ask("list") == []
    assert not turned


class Link(Actor[str]):
    """An actor in a chain, which forwards each ask and replies with the length of the chain from itself on."""

    def __init__(self, next_link: Any) -> None:
        self.next_link = next_link

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(1 if self.next_link is None else 1 + await self.next_link.ask(msg, timeout=None))


async def test_a_long_chain_of_asks_does_not_overflow_the_stack(system: ActorSystem) -> None:
    """[ACTOR-15] Each of 300 actors asks the next one from inside its own `receive`."""
    link: Any = None
    for _ in range(300):
        link = await system.spawn(Link, next_link=link)
    assert await link.ask("how long?", timeout=None) == 300


class Nested(Actor[int]):
    """An actor that spawns a chain of `depth` descendants, each from its parent's `on_start`."""

    def __init__(self, depth: int) -> None:
        self.depth = depth

    async def on_start(self) -> None:
        if self.depth:
            await self.context.spawn(Nested, name=f"nested-{self.depth}", depth=self.depth - 1)

    async def receive(self, msg: int, ctx: Context[int]) -> None: ...


async def test_starting_actors_inside_one_another_does_not_overflow_the_stack(system: ActorSystem) -> None:
    """[ACTOR-15]"""
    await system.spawn(Nested, depth=300)
    await system.lookup("nested-1")
