"""A peer that has not announced tables gets the plain form of every value (spec VALUE-15)."""

import asyncio
import contextlib
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import msgpack
import pytest

from casty import Actor, ActorRef, ApplicationError, Context, MessageTooLargeError
from casty.base import _protocol as p
from casty.wire.messages import ActorMessage, SenderContext
from casty.wire.plain_frames import plain_frames
from tests.cluster.harness import client, pair, until
from tests.network.inside import routes_of
from tests.support.peers import peer_of
from tests.wire.nodes import new_node
from tests.wire.vectors import unpacked

basket: ContextVar[Any] = ContextVar("basket")

FRAME_BYTES_MAX = 2 << 20
TOO_MANY = 60_000
"""This many lines fit in a frame as a table, but not in their plain form."""


@dataclass
class Line:
    number: int
    unit: str = "kg"


class SoldOut(ApplicationError):
    pass


def lines(count):
    return [Line(number) for number in range(count)]


def plain_lines(count):
    return [(p.EXT_DATACLASS, [f"{__name__}:Line", {"number": n, "unit": "kg"}]) for n in range(count)]


class Shop(Actor[Any]):
    """Replies with `msg` lines, or rejects the message with `-msg` lines. It keeps a ref that it is sent."""

    def __init__(self, refs):
        self.refs = refs

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        if isinstance(msg, ActorRef):
            self.refs.append(msg)
        elif msg < 0:
            raise SoldOut("no more tea", lines(-msg))
        else:
            ctx.reply(lines(msg))


@contextlib.asynccontextmanager
async def shop_and_peer(**hello):
    """Yield a scripted peer of a node with the actor `shop`, and that node's ref to the peer's actor `till`."""
    refs = []
    async with client(context=[basket], max_frame_size=FRAME_BYTES_MAX) as node:
        await node.spawn(Shop, refs, name="shop")
        async with peer_of(node, **hello) as peer:
            peer.say(p.ACTOR_MSG, "shop", msgpack.ExtType(p.EXT_REF, msgpack.packb(["peer", "till"])))
            await until(lambda: refs)
            yield peer, refs[0]


def opened(value):
    """Return a value that a scripted peer has received, with each extension value as `(code, body)`."""
    return unpacked(msgpack.packb(value))


async def test_nodes_announce_tables_to_each_other():
    async with pair() as (a, b):
        connections = [*routes_of(a).all(), *routes_of(b).all()]
        assert connections
        assert all(connection.reads_tables for connection in connections if connection.is_open)


async def test_a_peer_that_announces_tables_gets_them():
    async with shop_and_peer(tables=True) as (peer, till):
        assert (await peer.ask("shop", 10))["value"].code == p.EXT_TABLE
        await till.send(lines(10))
        assert (await peer.next_of(p.ACTOR_MSG)).payload.code == p.EXT_TABLE


@pytest.mark.parametrize("count", [1, 10])
async def test_replies_and_errors_are_plain(count):
    async with shop_and_peer() as (peer, _):
        assert opened((await peer.ask("shop", count))["value"]) == plain_lines(count)
        _, (_, fields) = unpacked((await peer.ask("shop", -count, 2))["error"])
        assert fields["value"][2] == ["no more tea", plain_lines(count)]


@pytest.mark.parametrize("count", [1, 10])
async def test_messages_asks_and_their_context_are_plain(count):
    async with shop_and_peer() as (peer, till):
        basket.set(lines(count))
        await till.send(lines(count))
        asking = asyncio.create_task(till.ask(lines(count)))

        assert unpacked((await peer.next_of(p.CONTEXT)).payload["values"]) == {"basket": plain_lines(count)}
        assert opened((await peer.next()).payload) == plain_lines(count)
        assert unpacked((await peer.next()).payload["values"]) == {"basket": plain_lines(count)}
        request = (await peer.next()).payload
        assert opened(request["message"]) == plain_lines(count)
        peer.say(p.ASK_RES, "", {"id": request["id"], "value": "paid"})
        assert await asking == "paid"


@pytest.mark.extended
async def test_a_plain_form_that_is_too_large_is_an_error():
    async with shop_and_peer() as (peer, till):
        with pytest.raises(MessageTooLargeError, match="does not read tables"):
            await till.send(lines(TOO_MANY))
        with pytest.raises(MessageTooLargeError, match="does not read tables"):
            await till.ask(lines(TOO_MANY))
        reply = await peer.ask("shop", TOO_MANY)
        assert reply["code"] == "REPLY_TOO_LARGE"
        assert "does not read tables" in reply["text"]
        assert (await peer.ask("shop", -TOO_MANY, 2))["error_type"] == "SoldOut"


async def test_a_plain_context_that_is_too_large_is_an_error():
    async with shop_and_peer() as (_, till):
        basket.set(lines(500))
        with pytest.raises(MessageTooLargeError, match=r"context.*does not read tables"):
            await till.send("pay")


def test_a_plain_context_that_is_too_large_is_left_out_for_a_built_in_actor():
    node = new_node()
    context = node.messages.encode(SenderContext(node.values.encode({"basket": lines(500)})))
    watch = node.messages.encode(ActorMessage("$actors", "watch"))

    assert plain_frames(context + watch, FRAME_BYTES_MAX) == watch
