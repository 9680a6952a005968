"""Context variables and the interceptor between nodes (spec MSG-13)."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from contextvars import Context as Variables
from contextvars import ContextVar
from itertools import count
from typing import Any

import pytest

from casty import Actor, ActorRef, Context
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


async def test_unserializable_context_values_are_omitted_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    """MSG-13 A message is still delivered if its context is unserializable, too large or malformed."""
    other: ContextVar[object] = ContextVar("other")
    async with pair(context=[request_id, other]) as (a, b):
        await a.spawn(Teller, name="teller")
        teller = await b.lookup("teller")
        mixed = Variables()
        mixed.run(request_id.set, "r1")
        mixed.run(other.set, object())  # request_id is still propagated
        assert await asyncio.create_task(teller.ask("ask"), context=mixed) == (None, "r1")
        assert await told(teller, "x" * 9000, "x" * 9000) == ("unset", "unset")
        dialled(b, "a").send(node_of(b).wire.encode(SenderContext(b"\xc1")))
        assert await told(teller) == ("unset", "unset")
    variables, first, second = logged(caplog)
    assert variables.startswith("the context variable other of a message to node a was dropped: ")
    assert first.startswith("the context of a message to node a was dropped: ")
    assert second.startswith("the context of a message from node b was dropped: ")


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
