"""Actor startup, and cleanup after a failed start (guarantees.md)."""

import asyncio
from abc import ABCMeta
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorNotFoundError, ActorStartError, ActorStoppedError
from casty.system import ActorSystem
from tests.support import settle
from tests.support.actors import Gated, Noted


async def test_messages_sent_while_an_actor_starts_wait_for_it(notes: list[str]) -> None:
    """[ACTOR-16] `lookup` does not find a starting actor, but the actor may already have handed out its ref."""
    async with ActorSystem() as system:
        gate = asyncio.Event()
        actor = Gated(notes, gate)
        spawning = asyncio.create_task(system.spawn(lambda: actor, name="gated"))
        await settle()
        with pytest.raises(ActorNotFoundError):
            await system.lookup("gated")
        early = actor.context.self_ref
        await early.send("a")
        question = asyncio.create_task(early.ask("b"))
        await settle()
        gate.set()
        ref = await spawning
        assert await question == "b"
        assert await system.lookup("gated") == ref
    assert notes == ["starts", "has started", "handles a", "handles b", "stops"]


class Unwilling(Noted):
    """An actor whose `on_start` spawns a child and then raises."""

    async def on_start(self) -> None:
        self.note("starts")
        self.child = await self.context.spawn(Noted, name="child", notes=self.notes, label="child")
        raise ValueError("no, thanks")


async def test_a_failing_on_start_leaves_nothing_behind(notes: list[str]) -> None:
    """[ACTOR-16]"""
    async with ActorSystem() as system:
        with pytest.raises(ActorStartError, match="on_start of actor a raised ValueError") as caught:
            await system.spawn(Unwilling, name="a", notes=notes)
        assert isinstance(caught.value.__cause__, ValueError)
        for name in ("a", "child"):
            with pytest.raises(ActorNotFoundError):
                await system.lookup(name)
        await system.spawn(Noted, name="a", notes=[])
    assert notes == ["starts", "child starts", "child stops"]


async def test_asks_of_an_actor_that_does_not_start_fail_at_once(system: ActorSystem) -> None:
    """[ACTOR-16]"""
    gate = asyncio.Event()
    actor = Gated([], gate)
    spawning = asyncio.create_task(system.spawn(lambda: actor))
    await settle()
    question = asyncio.create_task(actor.context.self_ref.ask("a", timeout=None))
    await settle()
    spawning.cancel()
    with pytest.raises(ActorStoppedError):
        await question


async def test_a_failing_constructor_fails_spawn(system: ActorSystem) -> None:
    """[ACTOR-16]"""
    with pytest.raises(ActorStartError, match="TypeError") as caught:
        await system.spawn(Noted, name="a", nonsense=1)
    assert isinstance(caught.value.__cause__, TypeError)
    await system.spawn(Noted, name="a", notes=[])


async def test_a_cancelled_spawn_leaves_no_actor_behind(notes: list[str]) -> None:
    """[ACTOR-17] Canceling `spawn` also cancels the `on_start` that it is waiting for."""
    async with ActorSystem() as system:
        spawning = asyncio.create_task(system.spawn(Gated, name="a", notes=notes, gate=asyncio.Event()))
        await settle()
        spawning.cancel()
        await asyncio.wait([spawning])
        assert spawning.cancelled()
        await system.spawn(Noted, name="a", notes=[])
    assert notes == ["starts"]


async def test_a_spawn_cancelled_as_the_actor_has_started_stops_it_again(system: ActorSystem) -> None:
    """[ACTOR-17] `on_start` has already returned, so `on_stop` is called."""
    notes: list[str] = []
    gate = asyncio.Event()
    spawning = asyncio.create_task(system.spawn(Gated, name="a", notes=notes, gate=gate))
    await settle()
    gate.set()
    await asyncio.sleep(0)
    assert notes == ["starts", "has started"]
    spawning.cancel()
    await asyncio.wait([spawning])
    assert spawning.cancelled()
    await settle()
    assert notes == ["starts", "has started", "stops"]


async def test_any_keyword_but_name_goes_to_the_constructor(notes: list[str]) -> None:
    """[ACTOR-18] This includes `actor`, which is also the name of the first parameter of `spawn`."""

    class Friend(Noted):
        def __init__(self, actor: list[str]) -> None:
            super().__init__(actor)

    async with ActorSystem() as system:
        parent = await system.spawn(Friend, actor=notes)
        await parent.ask(lambda ctx: ctx.spawn(Friend, actor=notes))
    assert notes == ["starts", "starts", "stops", "stops"]


async def test_a_class_that_returns_the_same_object_is_spawned_once(system: ActorSystem) -> None:
    """[ACTOR-18] Each object is checked, even if its class has been spawned before."""

    only: list[Any] = []

    class ByMeta(ABCMeta):
        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            only.append(super().__call__(*args, **kwargs) if not only else only[0])
            return only[0]

    class One(Noted, metaclass=ByMeta):
        pass

    class Same(Noted):
        def __new__(cls, notes: list[str]) -> Any:
            only.append(super().__new__(cls) if not only else only[0])
            return only[0]

    for kind in (One, Same):
        only.clear()
        await system.spawn(kind, notes=[])
        for _ in range(2):
            with pytest.raises(ValueError, match="already has a `context`"):
                await system.spawn(kind, notes=[])


async def test_a_class_that_sets_its_own_context_never_starts(system: ActorSystem) -> None:
    """[ACTOR-18]"""

    class Own(Noted):
        def __init__(self) -> None:
            super().__init__([])
            setattr(self, "context", "mine")  # noqa: B010 (type checkers forbid the assignment)

    for _ in range(2):
        with pytest.raises(ValueError, match="already has a `context`"):
            await system.spawn(Own)


async def test_the_context_is_there_in_on_start_without_any_constructor(system: ActorSystem) -> None:
    """[ACTOR-19] The actor need not call `super().__init__()`."""

    class Early(Actor[str]):
        def __init__(self) -> None:
            self.ref: ActorRef[str] | None = None

        async def on_start(self) -> None:
            self.ref = self.context.self_ref
            self.system = self.context.system

        async def receive(self, msg: str, ctx: Context[str]) -> None:
            ctx.reply((self.ref == ctx.self_ref, self.system is ctx.system))

    early = await system.spawn(Early, name="early")
    assert await early.ask("?") == (True, True)
    actor = Early()
    await system.spawn(lambda: actor)
    assert id(actor.system) == id(system)  # type checkers see no overlap between the two types


async def test_spawn_passes_positional_arguments_on(system: ActorSystem, notes: list[str]) -> None:
    """[ACTOR-18]"""
    await system.spawn(Noted, notes, label="a", name="noted")
    assert notes == ["a starts"]
