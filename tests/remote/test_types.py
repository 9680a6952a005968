"""Values between nodes: their types on arrival, and which types a node accepts."""

import datetime
import decimal
import math
import sys
import uuid
from dataclasses import dataclass
from types import ModuleType
from typing import Any, cast

import msgpack
import pytest

from casty import Actor, Context, ResultLostError, SerializationError, UnknownTypeError
from tests.cluster.actors import Add, Color, Counter, Echo, Keeper, Nested, Point, Total, spawned
from tests.cluster.harness import client, pair
from tests.support.peers import peer_of


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        -(1 << 63),
        (1 << 64) - 1,
        1 << 200,
        -(1 << 200),
        1.5,
        math.inf,
        "é\n\0",
        b"\x00\xff",
        [1, [2, []]],
        {1: "a", (1, 2): "b", "c": {}},
        (1, (2,)),
        {1, 2},
        frozenset({"a"}),
        Color.BLUE,
        Point(1, 2),
        Nested(Point(1), Color.RED, [Point(3)]),
        datetime.datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=datetime.UTC),
        datetime.date(2026, 1, 2),
        datetime.time(1, 2, 3, 4),
        datetime.timedelta(days=-1, microseconds=1),
        decimal.Decimal("-12.50"),
        uuid.UUID(int=7),
        complex(1, -2),
    ],
    ids=repr,
)
async def test_every_kind_of_value_comes_back_as_it_was_sent(value: object) -> None:
    """VALUE-1: A value keeps its type and contents on a round trip to another node."""
    async with pair() as (a, b):
        await a.spawn(Echo, name="echo")
        for kind in (Point, Nested, Color):
            a.register_type(kind)
            b.register_type(kind)
        reply = await (await b.lookup("echo")).ask(value)
        assert reply == value
        assert type(reply) is type(value)


async def test_accepted_message_types_need_no_registration() -> None:
    """VALUE-2: Spawning an actor makes its node accept the actor's message types."""
    async with pair(trusted_modules=()) as (a, b):
        await a.spawn(Counter, name="counter")
        ref = await b.lookup("counter")
        await ref.send(Add(4))
        assert await ref.ask(Total()) == 4


@dataclass(frozen=True)
class Parcel[T]:
    content: T


type Route = dict[str, Point]


class ListTaker(Actor[list[Point]]):
    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(1)


class ParcelTaker(Actor[Parcel[Point] | int]):
    receive = ListTaker.receive


class RouteTaker(Actor[Route]):
    receive = ListTaker.receive


class QuotedTaker(Actor["list[Point]"]):
    receive = ListTaker.receive


class AnyTaker(Actor[Point | Any]):
    receive = ListTaker.receive


class Taker[T](Actor[tuple[T, ...]]):
    receive = ListTaker.receive


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (ListTaker, [Point(1)]),
        (ParcelTaker, Parcel(Point(1))),
        (RouteTaker, {"a": Point(1)}),
        (QuotedTaker, [Point(1)]),
        (AnyTaker, Point(1)),
        (Taker[Point], (Point(1),)),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
async def test_types_nested_in_accepted_messages_need_no_registration(kind: Any, message: Any) -> None:
    """VALUE-2: A node also accepts the type arguments of its actors' generic message types."""
    async with pair(trusted_modules=()) as (a, b):
        await a.spawn(kind, name="taker")
        assert await (await b.lookup("taker")).ask(message) == 1


async def test_a_type_that_is_not_admitted_is_refused_by_name_and_nothing_is_imported() -> None:
    """VALUE-2: An ask with an unregistered type fails at once, with an error that says how to register it."""
    async with pair(trusted_modules=()) as (a, b):
        await a.spawn(Echo, name="echo")
        ref = await b.lookup("echo")
        with pytest.raises(UnknownTypeError, match=r"register_type.*\(actor .* on node a, message Point\)"):
            await ref.ask(Point(1))
        a.register_type(Point)
        with pytest.raises(ResultLostError, match="the reply of node a"):
            await ref.ask(Point(1))
        b.register_type(Point)
        assert await ref.ask(Point(1)) == Point(1)


async def test_a_name_in_a_message_never_imports_a_module() -> None:
    """VALUE-2: A type name from the network never triggers an import, even from a trusted package."""
    async with client(node_id="a", trusted_modules=("tests", "xml")) as a:
        await a.spawn(Echo, name="echo")
        sys.modules.pop("xml.dom.pulldom", None)
        async with peer_of(a) as peer:
            for name in ("xml.dom.pulldom:PullDOM", "subprocess:Popen", "os:system", "a", ":", "a:b:c"):
                answer = await peer.ask("echo", msgpack.ExtType(1, msgpack.packb([name, {}])))
                assert answer["code"] == "UNKNOWN_TYPE", name
        assert "xml.dom.pulldom" not in sys.modules


async def test_type_can_be_registered_under_a_different_wire_name() -> None:
    """VALUE-2: Two nodes can register different classes under the same wire name."""
    async with pair() as (a, b):
        elsewhere = ModuleType("elsewhere")
        moved: type = dataclass(frozen=True)(type("Moved", (), {"__annotations__": {"x": int}}))
        moved.__module__ = "elsewhere"
        moved.__qualname__ = "Moved"
        setattr(elsewhere, "Moved", moved)  # noqa: B010
        a.register_type(Point, "shape.Point")
        b.register_type(moved, "shape.Point")
        keeper = await spawned(a, Keeper(), "keeper")
        make = cast("Any", moved)
        await (await b.lookup("keeper")).send(make(x=3))
        assert await keeper.until(1) == [Point(3, 0)]


class Undecided(Actor[str]):
    """An actor that replies to "bad" with a dict that no node could decode, because it has two NaN keys."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply({math.nan: 1, float("nan"): 2} if msg == "bad" else msg)


async def test_undecodable_value_fails_at_the_sender() -> None:
    """VALUE-8, MSG-8: An undecodable message raises in the sender, and an undecodable reply fails its ask."""
    letters: list[Any] = []
    async with pair(on_dead_letter=letters.append) as (a, b):
        await a.spawn(Undecided, name="undecided")
        ref = await b.lookup("undecided")
        bad: Any = [{float("nan"), float("nan")}]
        with pytest.raises(
            SerializationError, match=r"list\[0\]: two of the collection's 2 keys or elements are equal"
        ):
            await ref.send(bad)
        with pytest.raises(
            SerializationError, match=r"list\[0\]: two of the collection's 2 keys or elements are equal"
        ):
            await ref.ask(bad)
        with pytest.raises(
            ResultLostError,
            match=r"two of the collection's 2 keys or elements are equal "
            r"\(actor undecided on node a, message str\)",
        ):
            await ref.ask("bad")
        assert await ref.ask("good") == "good"
    assert letters == []
