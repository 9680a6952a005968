"""A query that changes its actor's state fails, and one that only reads does not."""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel

from casty import ActorFailedError, DistributedActorSystem, Table
from casty.testing import Cluster
from tests.replicated.scripts import ADD, COUNT, Context, Scripted, World, do, read, setup

pytestmark = pytest.mark.usefixtures("failing_actors")


@dataclass
class Line:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class Price:
    cents: int


@dataclass(frozen=True)
class Remark:
    id: int
    text: str = field(compare=False)


@dataclass(frozen=True)
class Order:
    lines: list[Line]


class Point(NamedTuple):
    x: int


class Customer(BaseModel):
    name: str


class Graph:
    def __init__(self, edges: Any) -> None:
        self.edges = edges


def declare(system: DistributedActorSystem) -> None:
    for kind in (Line, Price, Remark, Order, Point, Customer):
        system.register_type(kind)
    system.register_type(Graph, encode=lambda graph: graph.edges, decode=Graph)
    setup(system)


@pytest.fixture
async def actor(cluster: Cluster) -> Any:
    return (await cluster.start(1, declare)).ref("it/1")


def run(code: str) -> Callable[[Scripted, Context], None]:
    return lambda self, ctx: exec(code, globals() | {"self": self, "ctx": ctx})


CHANGES = [
    ("1", "X += 1"),
    ("1", "X = 2"),
    ("1", "X = object()"),
    ("[2, 1]", "X.sort()"),
    ("[1]", "X.append(X)"),
    ("{1}", "X.add(2)"),
    ("deque([1, 2])", "X.rotate()"),
    ("Counter(a=1)", "X['b'] += 1"),
    ("{'a': 1}", "X['b'] = X.pop('a')"),
    ("{'a': 1, 'b': 1}", "X['a'] = X.pop('a')"),
    ("{'a': [1]}", "X['a'].clear()"),
    ("defaultdict(int)", "X['a'] += 1"),
    ("defaultdict(list)", "X['a'].append(1)"),
    ("Line('a')", "X.count += 1"),
    ("Line('a')", "del X.sku"),
    ("[Line(str(n)) for n in range(9)]", "X[8].count += 1"),
    ("[Line('a')]", "X.append(1)"),
    ("{'a': Line('a')}", "X['a'].sku = 'b'"),
    ("[Price(1), Line('a')]", "X[1].sku = 'b'"),
    ("[Price(1)]", "X[0] = Price(2)"),
    ("[Remark(1, 'a')]", "X[0] = replace(X[0], text='b')"),
    ("(Order([Line('a')]),)", "X[0].lines[0].count = 2"),
    ("[Price([1])]", "X[0].cents.append(2)"),
    ("[Point(1)]", "X[0] = Point(2)"),
    ("[Customer(name='a')]", "X[0].name = 'b'"),
    ("Graph({})", "X.edges['a'] = 1"),
]

READS = [
    ("float('nan')", "X"),
    ("1000", "X += 0"),
    ("'a'", "X = 'a'"),
    ("[1, 2]", "X = sorted(X)"),
    ("[1]", "X.append(2); X.pop()"),
    ("set('abcdefgh')", "X = set('hgfedcba')"),
    ("defaultdict(int, a=0, b=1)", "X['c']"),
    ("[Order([]), defaultdict(list, a=[1])]", "X[1]['b']"),
    ("Graph(defaultdict(set))", "X.edges['a']"),
    ("[Line('a')] * 2", "X[0].sku"),
    ("[Price([1])]", "X[0].cents"),
]


@pytest.mark.extended
@pytest.mark.parametrize("place", ["self.value", "self.rows[1]"])
async def test_a_query_fails_only_if_it_changes_a_value(actor: Any, place: str) -> None:
    """[ACTOR-44], REPLICA-11"""
    expected = f"a query cannot change Scripted.{place.removeprefix('self.').removesuffix('[1]')},"
    failed = []
    for initial, code in CHANGES + READS:
        await actor.ask(do(run(f"{place} = {initial}")))
        try:
            await actor.ask(read(run(code.replace("X", place))))
        except ActorFailedError as error:
            failed.append((initial, code, expected in str(error)))
    assert failed == [(*change, True) for change in CHANGES]


@pytest.mark.parametrize("is_new", [False, True])
async def test_a_query_cannot_change_its_actor_in_any_other_way(actor: Any, is_new: bool) -> None:
    """[ACTOR-44]"""
    changes = ["self.notes.append(1)", "self.rows[2] = 2", "self.rows = Table({2: 2})", "ctx.stop()"]
    changes += ["self.cache = 1", "del self.notes"]
    if not is_new:
        await actor.ask(do(run("self.rows[1] = 1; self.value = ctx.send_after(60, ADD)")))
        changes += ["del self.rows[1]", "self.rows.clear()", "self.value.cancel()"]
    for code in changes:
        with pytest.raises(ActorFailedError, match="a query cannot"):
            await actor.ask(read(run(code)))
    await actor.ask(read(run("vars(self); self.rows[2] = 2; del self.rows[2]; self.notes.clear()")))


async def test_a_nested_query_that_changes_its_actor_fails_in_the_caller(actor: Any) -> None:
    """[ACTOR-44]"""
    for outer in (read, do):
        with pytest.raises(ActorFailedError, match=r"a query cannot change Scripted\.value"):
            await actor.ask(outer(lambda self, ctx: ctx.ref("it/2").ask(read(run("self.value = 1")))))


@pytest.mark.extended
async def test_a_query_in_a_timer_leaves_a_dead_letter_only_if_it_changes_the_state(world: World) -> None:
    """[ACTOR-44]"""
    await world.start()
    for message, letters in ((COUNT, 0), (read(run("self.value = 1")), 1)):
        await world.ask("it", do(lambda self, ctx, message=message: ctx.send_after(1, message)))
        await asyncio.sleep(2)
        assert (await world.operate("outbox"))["dead"] == letters


class Migrating(Scripted):
    def __init__(self) -> None:
        super().__init__()
        self.seeded = Table({1: [1]})

    @staticmethod
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        stored["notes"].append("migrated")
        del stored["rows"][1]
        stored["rows"][2].append("migrated")
        return {**stored, "seeded": Table({1: [1]})}

    @cached_property
    def size(self) -> int:
        return len(self.notes)


@pytest.mark.extended
async def test_a_migration_or_a_cached_property_is_not_the_querys_change(world: World) -> None:
    """[ACTOR-44]"""
    await world.start()
    await world.ask("it", do(run("self.rows.update({1: [], 2: [], 3: []})")))
    await world.deploy(lambda system: system.replicate("it", Migrating))
    everything = read(lambda self, ctx: [self.size, dict(self.rows), dict(self.seeded)])
    assert await world.ask("it", everything) == [1, {2: ["migrated"], 3: []}, {1: [1]}]
    for code in ("self.notes.pop()", "self.rows[2].pop()", "self.rows[3].append(1)", "del self.seeded[1]"):
        with pytest.raises(ActorFailedError, match="a query cannot change"):
            await world.ask("it", read(run(code)))


__all__ = ["ADD", "Counter", "defaultdict", "deque", "replace"]  # used by the code in strings
