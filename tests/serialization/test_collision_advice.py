"""Tests that when a class is mistaken for another of the same name, the error says so and tells them apart."""

import sys
from dataclasses import dataclass, make_dataclass
from types import ModuleType
from typing import Any

import pytest

import casty
from casty.testing import Cluster
from tests.cluster.harness import client, pair


@dataclass(frozen=True)
class Add:
    pass


@dataclass(frozen=True)
class Charge(casty.Job[None]):
    pass


class Basket(casty.Actor[Add]):
    async def receive(self, msg: Add, ctx: casty.Context[Add]) -> None:
        ctx.reply(None)


class Cart(casty.ReplicatedActor[Add | str | casty.Done[Charge]]):
    """An actor that fails on purpose, by using a new class that has the name of a declared one.

    Its message selects the use: as a message, a message's base class, a job, or the actor class of a ref.
    """

    async def receive(self, msg: Add | str | casty.Done[Charge], ctx: casty.ReplicatedContext[Any]) -> None:
        match msg:
            case "message":
                await ctx.ref("cart/2").send(redefined(Add)())
            case "subclass":
                await ctx.ref("cart/2").send(make_dataclass("AddMany", [], bases=(redefined(Add),))())
            case "job":
                await ctx.ref("cart/2").send(casty.Done(job=redefined(Charge)(), result=None, id="1"))
            case _:
                ctx.ref("cart/2", redefined(Cart))


def redefined(cls: type, module: str = __name__) -> Any:
    """Return another class with the name of `cls`."""
    return make_dataclass(cls.__name__, [], module=module)


@pytest.mark.parametrize(
    ("use", "name"), [("message", "Add"), ("subclass", "Add"), ("job", "Charge"), ("ref", "Cart")]
)
async def test_a_replicated_actor_says_that_a_class_was_redefined(
    cluster: Cluster, use: str, name: str
) -> None:
    system = await cluster.start(1, lambda node: node.replicate("cart", Cart))
    with pytest.raises(casty.ActorFailedError, match=f"{__name__}:{name} was defined more than once"):
        await system.ref("cart/1").ask(use)


@pytest.mark.parametrize(("module", "advice"), [("shop", "Use the one from"), ("__main__", "A script")])
async def test_a_remote_actor_names_both_modules(cluster: Cluster, module: str, advice: str) -> None:
    other = redefined(Add, module)

    async def setup(node: casty.DistributedActorSystem) -> None:
        node.register_type(other, "OtherAdd")
        await node.spawn(Basket, name="basket")

    system = await cluster.start(1, setup)
    system.register_type(other, "OtherAdd")
    basket: Any = await system.lookup("basket")
    with pytest.raises(casty.ActorFailedError, match=f"not Add; {module}:Add and {__name__}:Add .* {advice}"):
        await basket.ask(other())


MESSAGE_CELL = """
import casty, dataclasses

@dataclasses.dataclass
class Ping:
    pass
"""
ACTOR_CELL = """
class Server(casty.Actor[Ping]):
    async def receive(self, msg, ctx):
        if isinstance(msg, Ping):
            ctx.reply("pong")
"""


@pytest.mark.parametrize("has_callback", [False, True])
async def test_a_remote_actor_says_that_a_notebook_redefined_its_message(
    monkeypatch: pytest.MonkeyPatch, has_callback: bool
) -> None:
    notebook = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec(MESSAGE_CELL + ACTOR_CELL, vars(notebook))
    async with pair() as (server, member), client(server) as non_member:
        if has_callback:  # which fixes the classes that the node uses for its log
            server.set_apply_callback(lambda command: None)
        await server.spawn(notebook.Server, name="server")
        refs: list[Any] = [await member.lookup("server"), await non_member.lookup("server")]
        for ref in refs:
            assert await ref.ask(notebook.Ping()) == "pong"

        exec(MESSAGE_CELL, vars(notebook))
        for ref in refs:
            with pytest.raises(casty.ActorFailedError, match="__main__:Ping was defined more than once"):
                await ref.ask(notebook.Ping())
