"""An ordinary message skips work, but is checked and saved like any other."""

import asyncio
import gc
import weakref
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Any

import msgpack
import pydantic
import pytest

from casty import ActorFailedError, ReplicatedActor, Table
from casty.base import _protocol as p
from casty.client.client import parts_of
from tests.replicated.inside import stored
from tests.replicated.scripts import Scripted, do, read

pytestmark = pytest.mark.extended

calls: list[object] = []


@dataclass(frozen=True)
class Amount:
    cents: int

    def __post_init__(self):
        calls.append(self.cents)


@dataclass(frozen=True)
class Tag:
    name: str

    def __hash__(self):
        calls.append(self.name)
        return 0


@dataclass(frozen=True)
class Undeclared:
    number: int


@dataclass(frozen=True)
class Pay:
    amount: Amount | frozenset[Tag] | None
    note: Any


class Refund(pydantic.BaseModel):
    cents: int = pydantic.Field(gt=0)


class Till(ReplicatedActor[Pay | Refund]):
    async def receive(self, msg, ctx):
        ctx.reply(None)


async def calls_on_member(cluster, message, error=None):
    """Send a message as a client, and return the hooks that have run since it was encoded."""
    await cluster.start(1, lambda system: system.replicate("till", Till))
    async with cluster.connect() as client:
        await client.wait_ready(5)
        cluster.pause("n1")
        asking = asyncio.ensure_future(client.ref("till").ask(message))
        await asyncio.sleep(0.01)
        calls.clear()
        cluster.resume("n1")
        with pytest.raises(ActorFailedError, match=error) if error else nullcontext():
            await asking
    return calls


async def test_a_hook_in_the_message_of_a_client_runs_once(cluster):
    assert await calls_on_member(cluster, Pay(Amount(1), None)) == [1]


@pytest.mark.parametrize("amount", [None, Amount(1), frozenset({Tag("x")})], ids=["plain", "init", "hash"])
async def test_an_undeclared_class_is_refused_before_any_hook_runs(cluster, amount):
    """[CLIENT-7]"""
    message = Pay(amount, Undeclared(1))
    assert await calls_on_member(cluster, message, "not accepted from clients") == []


async def test_a_model_that_is_read_in_one_pass_is_still_validated(cluster):
    await calls_on_member(cluster, Refund.model_construct(cents=-1), "greater than 0")


async def test_a_table_in_place_of_the_fields_of_a_dataclass_is_refused(cluster):
    """[CLIENT-7]"""

    def extension(code, body):
        return msgpack.ExtType(code, msgpack.packb(body))

    columns = [["values", ["amount", "note"]], ["values", [None, None]]]
    fields = extension(p.EXT_TABLE, [bytes(20), ["map", [2], *columns]])
    message = msgpack.packb(extension(p.EXT_DATACLASS, [f"{__name__}:Pay", fields]))
    await cluster.start(1, lambda system: system.replicate("till", Till))
    async with cluster.connect() as client:
        await client.wait_ready(5)
        _, text = await parts_of(client).actor_client.session.call("till", message, None, 10)
    assert b"its fields are not a plain map" in text


async def test_the_first_message_sees_the_initial_values_as_later_ones_do(world):
    class Dated(Scripted):
        def __init__(self):
            self.when = datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET"))

    await world.start(lambda system: system.replicate("it", Dated))
    get_zone = do(lambda self, ctx: self.when.tzname())
    assert await world.ask("it", get_zone) == await world.ask("it", get_zone)


class Color(Enum):
    RED = 7


def change(actor, seed):
    """Make up to three random changes to an actor's attributes and table rows. `seed` determines them."""
    random = Random(seed)
    for _ in range(random.randint(0, 3)):
        name = random.choice(["notes", "value", "rows"])
        match random.randint(0, 5), getattr(actor, name) if random.random() < 0.8 else None:
            case 0, _:
                setattr(actor, name, random.choice([None, 1, "x", Decimal(1), [], Table({1: [2]})]))
            case 1, list() as items:
                actor.value = items
            case _, int(number):
                setattr(actor, name, number + 1)
            case _, list() as items:
                items[:] = [seed]
            case 1 | 2, Table() as table:
                table.pop(random.choice([1, Color.RED]), None)
            case _, Table() as table:
                table[random.choice([1, 2, Color.RED])] = [seed]


@pytest.mark.parametrize("seed", range(2))
async def test_saving_only_what_was_used_stores_the_same_bytes_as_saving_everything(world, seed):
    """[REPLICA-6] `vars` loads every attribute, and has the whole record built again."""

    def setup(system):
        system.register_type(Color)
        system.replicate("it", Scripted)

    def data_of(key):
        member = world.cluster.systems[leader]
        rows = stored(member, b"r" + key)
        return stored(member, b"a" + key)[b"a" + key][16:], {it[1 + len(key) :]: rows[it] for it in rows}

    await world.start(setup)
    leader = await world.cluster.leader()
    for step in range(60 * seed, 60 * seed + 60):
        await world.ask("it/a", do(lambda self, ctx, step=step: change(self, step)))
        await world.ask("it/b", do(lambda self, ctx, step=step: change(self, step) or len(vars(self))))
        assert data_of(b"it/a") == data_of(b"it/b"), step


@pytest.mark.parametrize("kind", [do, read])
async def test_the_rows_that_a_message_has_read_are_freed_without_the_garbage_collector(world, kind):
    watched = []
    await world.start()
    await world.ask("it", do(lambda self, ctx: self.rows.update(a={1})))
    gc.disable()
    try:
        await world.ask("it", kind(lambda self, ctx: watched.append(weakref.ref(self.rows["a"]))))
        assert watched[0]() is None
    finally:
        gc.enable()
