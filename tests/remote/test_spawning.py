"""`system.spawn_on`: actors that one node spawns on another."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorRef,
    ActorStartError,
    ActorUnavailableError,
    Context,
    DistributedActorSystem,
    NameTakenError,
    NodeUnreachableError,
    ProtocolError,
    Request,
    SerializationError,
    SystemStoppedError,
    UnknownTypeError,
)
from casty.remote.watches import ACTOR
from tests.cluster.harness import BOUND, client, dialled, pair, until, within
from tests.support import until_it_waits


@dataclass(frozen=True)
class Settings:
    greeting: str


@dataclass(frozen=True)
class Greet(Request[str]):
    name: str


class Greeter(Actor[Greet]):
    def __init__(self, settings: Settings, listener: ActorRef[Any] | None = None) -> None:
        if not settings.greeting:
            raise ValueError("no greeting")
        self.settings = settings

    async def receive(self, msg: Greet, ctx: Context[Greet]) -> None:
        ctx.reply(f"{self.settings.greeting}, {msg.name}, from {ctx.system.node_id}")


async def test_an_actor_is_spawned_on_another_node() -> None:
    """[ACTOR-56] and SPAWN-1: with or without a name; arguments travel like a message."""
    async with pair() as (a, b):
        b.register_actor(Greeter)
        named = await a.spawn_on("b", Greeter, name="greeter", settings=Settings("Hello"))
        unnamed = await a.spawn_on("b", Greeter, settings=Settings("Hi"), listener=named)
        assert await named.ask(Greet("you"), timeout=BOUND) == "Hello, you, from b"
        assert await unnamed.ask(Greet("you"), timeout=BOUND) == "Hi, you, from b"
        assert named == await a.lookup("greeter", Greeter, timeout=BOUND)
        a.register_actor(Greeter)
        here = await a.spawn_on("a", Greeter, settings=Settings("Hey"))
        assert await here.ask(Greet("you")) == "Hey, you, from a"


async def test_a_node_spawns_only_what_it_admits() -> None:
    """SPAWN-1: whatever else is loaded there."""
    async with pair() as (a, b):
        with pytest.raises(UnknownTypeError, match=r"Greeter.* not admitted on node b: call system"):
            await a.spawn_on("b", Greeter)
        with pytest.raises(UnknownTypeError, match="there admits the class and the types of its arguments"):
            await a.spawn_on("b", Greeter, settings=Settings("Hello"))
        b.register_actor(Greeter, "greeter")
        with pytest.raises(UnknownTypeError, match="not admitted on node b"):
            await a.spawn_on("b", Greeter, settings=Settings("Hello"))
        a.register_actor(Greeter, "greeter")
        await a.spawn_on("b", Greeter, settings=Settings("Hello"))


async def test_errors_arrive_as_from_a_local_spawn() -> None:
    """[ACTOR-56]."""
    async with pair() as (a, b):
        b.register_actor(Greeter)
        await a.spawn_on("b", Greeter, name="greeter", settings=Settings("Hello"))
        with pytest.raises(NameTakenError, match=r"'greeter' lives on this node already \(spawn on node b\)"):
            await a.spawn_on("b", Greeter, name="greeter", settings=Settings("Hello"))
        with pytest.raises(ActorStartError, match=r"raised ValueError\('no greeting'\).*node b"):
            await a.spawn_on("b", Greeter, settings=Settings(""))
        with pytest.raises(ActorStartError, match="unexpected keyword argument 'colour'"):
            await a.spawn_on("b", Greeter, settings=Settings("Hello"), colour="red")
        with pytest.raises(SerializationError, match="settings"):
            await a.spawn_on("b", Greeter, settings=object())
        for name in ("", "@1"):
            with pytest.raises(ValueError, match="the actor name"):
                await a.spawn_on("b", Greeter, name=name, settings=Settings("Hello"))


class Slow(Actor[str]):
    """Starts when it is told to."""

    gates: dict[str, asyncio.Event] = {}  # noqa: RUF012 - shared by the test and the actor

    def __init__(self, gate: str) -> None:
        self.gate = gate

    async def on_start(self) -> None:
        await self.gates[self.gate].wait()

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(msg)


async def test_a_lost_node_leaves_the_outcome_open() -> None:
    """[ACTOR-56]: the text says whether the actor may have been spawned."""
    async with pair() as (a, b):
        b.register_actor(Slow)
        Slow.gates["lost"] = asyncio.Event()
        spawning = await until_it_waits(a.spawn_on("b", Slow, name="slow", gate="lost"))
        await until(lambda: b._parts.node.registry.find("slow"))
        dialled(a, "b").abort()
        with pytest.raises(NodeUnreachableError, match=r"Slow on node b: .* lost; the message may have"):
            await within(spawning)
        Slow.gates["lost"].set()
        with pytest.raises(NodeUnreachableError, match=r"Slow on node c: .* not connected; .* was not asked"):
            await a.spawn_on("c", Slow, gate="lost")


async def test_a_slow_start_delays_no_other_spawn() -> None:
    """SPAWN-1: and a node that shuts down spawns nothing more."""
    async with pair() as (a, b):
        b.register_actor(Slow)
        b.register_actor(Greeter)
        Slow.gates["slow"] = asyncio.Event()
        spawning = await until_it_waits(a.spawn_on("b", Slow, gate="slow"))
        await within(a.spawn_on("b", Greeter, settings=Settings("Hello")))
        assert not spawning.done()
        ending = asyncio.create_task(b.shutdown())
        await asyncio.sleep(0)
        with pytest.raises(NodeUnreachableError, match="node b is shutting down; nothing was spawned"):
            await a.spawn_on("b", Greeter, settings=Settings("Hello"))
        Slow.gates["slow"].set()
        await spawning
        await ending


async def test_it_needs_running_nodes() -> None:
    """[ACTOR-56]."""

    async def spawn(system: DistributedActorSystem) -> None:
        await system.spawn_on("b", Greeter)

    async with pair() as (a, b):
        service = b._parts.node.registry.find(ACTOR)
        assert service is not None
        await b.stop(service.ref)
        with pytest.raises(ActorUnavailableError, match=r"Greeter on node b: there is no actor \$actors"):
            await spawn(a)
    with pytest.raises(SystemStoppedError):
        await spawn(a)
    with pytest.raises(RuntimeError, match="needs a started node"):
        await spawn(client(node_id="c"))


async def test_mistakes_of_the_other_side_are_reported() -> None:
    """SPAWN-1: an unknown request fails, and so does a spawn with an unknown answer."""

    class Wrong(Actor[dict[str, Any]]):
        async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
            ctx.reply(["done"])

    async with pair() as (a, b):
        with pytest.raises(
            ActorFailedError, match=r"\$actors takes the ops watch, group, spawn, deliver and relay with their"
        ):
            await a.ref(ACTOR, node="b").ask({"op": "move"}, timeout=BOUND)
        service = b._parts.node.registry.find(ACTOR)
        assert service is not None
        await b.stop(service.ref)
        await b.spawn(Wrong, name=ACTOR)
        with pytest.raises(ProtocolError, match=r"node b has answered an array of 1 to the spawn of .*Greeter"):
            await a.spawn_on("b", Greeter)


async def test_only_actor_classes_are_registered() -> None:
    """[ACTOR-56]."""

    class Local(Greeter):
        pass

    a = client(node_id="a")
    wrong: Any = Settings
    with pytest.raises(TypeError, match="register_actor takes an Actor class, not"):
        a.register_actor(wrong)
    with pytest.raises(ValueError, match="local to a function; register it with a name"):
        a.register_actor(Local)
    a.register_actor(Local, "greeter")
    a.register_actor(Local, "greeter")
    with pytest.raises(ValueError, match="'greeter' is the name of"):
        a.register_actor(Greeter, "greeter")


async def test_a_strategy_does_not_travel() -> None:
    """[ACTOR-56] `spawn` takes one, so a caller may expect it here."""
    async with client(node_id="a") as a:
        spawn_on: Any = a.spawn_on
        with pytest.raises(TypeError, match="does not travel; set it on the class"):
            await spawn_on("b", Greeter, supervision=None)
