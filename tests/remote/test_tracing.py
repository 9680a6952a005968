"""Context variables and the interceptor between nodes (spec MSG-13)."""

import asyncio
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import Context as Variables
from contextvars import ContextVar
from itertools import count
from typing import Any

import pytest

from casty import Actor, ActorFailedError, ActorRef, Context, ReplicatedActor, SerializationError
from casty.runtime.tracing import Instrumentation
from casty.testing import Cluster, run
from casty.wire.messages import SenderContext
from tests.cluster.actors import Point
from tests.cluster.harness import client, dialled, meshed, pair
from tests.network.inside import node_of
from tests.support import logged

request_id: ContextVar[Any] = ContextVar("request_id")


class Teller(Actor[str]):
    """An actor that replies with the context variable `request_id` as seen by the last "send" and by
    this message.
    """

    def __init__(self) -> None:
        self.sent: Any = None

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        value = request_id.get("unset")
        if msg == "send":
            self.sent = value
        ctx.reply((self.sent, value))


async def told(teller: ActorRef[str], *values: Any) -> tuple[Any, Any]:
    """Send to `teller` and then ask it, with `request_id` set to each of `values` in turn. Return the
    two that it saw.
    """
    contexts = [Variables() for _ in range(2)]
    for context, value in zip(contexts, values, strict=False):
        context.run(request_id.set, value)
    await asyncio.create_task(teller.send("send"), context=contexts[0])
    reply: tuple[Any, Any] = await asyncio.create_task(teller.ask("ask"), context=contexts[1])
    return reply


async def test_context_variables_propagate_to_other_nodes() -> None:
    """MSG-13, [ACTOR-48] Each message carries its own values, which can be of any serializable type."""
    async with pair(context=[request_id]) as (a, b):
        await a.spawn(Teller, name="teller")
        a.register_type(Point)
        b.register_type(Point)
        teller = await b.lookup("teller")
        assert await told(teller, "r1", Point(1, 2)) == ("r1", Point(1, 2))
        assert await told(teller) == ("unset", "unset")
        both = await asyncio.gather(*(told(teller, "same", number) for number in range(20)))
        assert both == [("same", number) for number in range(20)]


async def test_node_that_propagates_no_context_variables_still_receives_messages() -> None:
    """MSG-13"""
    async with client(node_id="a") as a, client(a, node_id="b", context=[request_id]) as b:
        await meshed(a, b)
        await a.spawn(Teller, name="teller")
        assert await told(await b.lookup("teller"), "r1", "r2") == ("unset", "unset")


@pytest.mark.parametrize("value", [object(), "x" * 9000], ids=["unserializable", "too large"])
async def test_context_that_cannot_be_sent_raises_in_the_sender(value):
    """[ACTOR-48] The actor would otherwise run with the variable's default."""
    async with pair(context=[request_id]) as (a, b):
        await a.spawn(Teller, name="teller")
        teller = await b.lookup("teller")
        token = request_id.set(value)
        for call in (teller.send, teller.ask):
            with pytest.raises(SerializationError, match=r"the context \(request_id\) cannot be sent"):
                await call("send")
        assert await b.lookup("teller") == teller  # built-in actors need no context
        request_id.reset(token)
        assert await teller.ask("ask") == (None, "unset")


@pytest.mark.parametrize("values", [b"\xc1", b"\x90"], ids=["not msgpack", "not a map"])
async def test_context_that_cannot_be_decoded_fails_only_its_own_message(values, caplog):
    """MSG-13"""
    async with pair(context=[request_id]) as (a, b):
        await a.spawn(Teller, name="teller")
        teller = await b.lookup("teller")
        frame = node_of(b).wire.encode(SenderContext(values))
        dialled(b, "a").send(frame)
        await teller.send("send")
        dialled(b, "a").send(frame)
        with pytest.raises(SerializationError, match="the message's context"):
            await teller.ask("send")
        assert await teller.ask("ask") == (None, "unset")
    assert "was dropped: the message's context" in logged(caplog)[0]


class ShardedTeller(Teller):
    def __init__(self, key, lease):
        super().__init__()


class ReplicatedTeller(ReplicatedActor[str]):
    async def receive(self, msg, ctx):
        ctx.reply(request_id.get("unset"))


def declare_tellers(system):
    system.distribute("sharded", ShardedTeller)
    system.replicate("replicated", ReplicatedTeller)


@pytest.mark.parametrize(("name", "kind"), [("sharded", ShardedTeller), ("replicated", ReplicatedTeller)])
def test_unserializable_context_raises_for_distributed_and_replicated_actors(name, kind):
    """[ACTOR-48] It does so even on the actor's own node."""

    async def call_from(system):
        request_id.set(object())
        ref = system.ref(f"{name}/1", kind)
        for call in (ref.send, ref.ask):
            with pytest.raises(SerializationError, match="cannot be sent"):
                await call("send")

    async def main():
        cluster = Cluster()
        outsider = await cluster.start(1, declare_tellers, context=[request_id])
        await cluster.run_on("n1", call_from)
        await asyncio.create_task(call_from(outsider))
        await asyncio.create_task(call_from(cluster.connect()))

    run(main)


def test_distributed_actor_refuses_a_clients_context_with_an_undeclared_class():
    async def main():
        cluster = Cluster()
        await cluster.start(1, declare_tellers, context=[request_id])
        request_id.set(Point(1, 2))
        with pytest.raises(SerializationError, match=r"context cannot be decoded.*Point"):
            await cluster.connect().ref("sharded/1", ShardedTeller).ask("ask")

    run(main)


def test_replicated_actor_refuses_a_context_that_it_cannot_decode():
    """[ACTOR-48]"""

    def unreadable(text):
        raise ValueError("no such tenant")

    class Tenant:
        pass

    def setup(system):
        declare_tellers(system)
        system.register_type(Tenant, "Tenant", encode=lambda tenant: "acme", decode=unreadable)

    async def main():
        cluster = Cluster()
        await cluster.start(1, setup, context=[request_id])
        caller = cluster.connect()
        caller.register_type(Tenant, "Tenant", encode=lambda tenant: "acme", decode=lambda text: Tenant())
        request_id.set(Tenant())
        with pytest.raises(ActorFailedError, match="context cannot be decoded"):
            await caller.ref("replicated/1").ask("ask")

    run(main)


class Baggage(Instrumentation):
    """A built-in interceptor with a variable of its own, like `casty.otel.Spans`."""

    variables = (ContextVar("baggage"),)

    def __call__(self, operation, ref, message):
        return nullcontext()

    def failed(self, address, kind, text, *, is_declared):
        pass


async def test_the_variable_of_tracing_is_dropped_to_make_room_for_the_applications():
    """[ACTOR-48]"""
    async with pair(context=[request_id], interceptor=Baggage()) as (a, b):
        await a.spawn(Teller, name="teller")
        teller = await b.lookup("teller")
        Baggage.variables[0].set("x" * 9000)
        request_id.set("r1")
        assert await teller.ask("ask") == (None, "r1")


class Tracer:
    """A minimal tracing interceptor that records each span with its parent, and propagates the current span."""

    def __init__(self, node: str, ids: Iterator[int], spans: list[tuple[str, str | None, str]]) -> None:
        self.node = node
        self.ids = ids
        self.spans = spans

    @contextmanager
    def __call__(self, operation: str, actor: ActorRef[Any], message: Any) -> Generator[None]:
        headers = trace.get()  # extract the headers of the sender or of the enclosing span
        span = f"{self.node}-{next(self.ids)}"
        self.spans.append((span, headers.get("parent"), f"{operation} {actor.name}"))
        token = trace.set({"parent": span})  # inject this span as the parent of outgoing messages
        try:
            yield
        finally:
            trace.reset(token)


trace: ContextVar[dict[str, str]] = ContextVar("trace", default={})  # noqa: B039 (it is never changed)


class Relay(Actor[str]):
    def __init__(self, following: ActorRef[str]) -> None:
        self.following = following

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(await self.following.ask(msg))


async def test_one_interceptor_links_trace_spans_across_nodes() -> None:
    """[ACTOR-49] Each span is the child of the previous one, from the first ask to the last actor."""
    ids = count(1)
    spans = list[tuple[str, str | None, str]]()
    options = {"context": [trace]}
    async with (
        client(node_id="a", interceptor=Tracer("a", ids, spans), **options) as a,
        client(a, node_id="b", interceptor=Tracer("b", ids, spans), **options) as b,
    ):
        await meshed(a, b)
        await a.spawn(Teller, name="teller")
        relay = await b.spawn(Relay, name="relay", following=await b.lookup("teller"))
        await relay.ask("x")
    assert spans == [
        ("b-1", None, "ask relay"),
        ("b-2", "b-1", "receive relay"),
        ("b-3", "b-2", "ask teller"),
        ("a-4", "b-3", "receive teller"),
    ]
