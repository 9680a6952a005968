"""Tests that Casty accepts annotations that use names imported only under `TYPE_CHECKING`."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import casty
from casty.cli.node.application import load
from casty.replicated.api.table_keys import matches, pattern_of
from casty.serialization.packing import pack, record_of_packed
from casty.serialization.registry import TypeRegistry
from casty.serialization.type_hints import classes_in, field_hints
from casty.serialization.value_codec import CodecMode, ValueCodec

APPLICATION = """
import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import casty

if TYPE_CHECKING:
    import decimal
    from collections.abc import Mapping, Sequence

    from casty import Context, DistributedActorSystem, JobContext, LogPosition

@dataclass(frozen=True)
class Item:
    count: int

class Pair(NamedTuple):
    name: str
    numbers: Sequence[int]

type Price = decimal.Decimal

class Refused(casty.ApplicationError):
    numbers: Sequence[int]
    code: int

@dataclass(frozen=True)
class Sum(casty.Job[int]):
    numbers: Sequence[int]

@dataclass(frozen=True)
class Add(casty.Request[int]):
    pair: Pair

@dataclass(frozen=True, slots=True)
class Order[T]:
    @dataclass(frozen=True)
    class Address:
        city: str

    price: decimal.Decimal
    address: Address
    notes: list[T]
    bytes: bytes
    count: Final[int] = 0

@dataclass
class InUnknownGeneric:
    value: Mapping[str, Sequence[Item]]

@dataclass
class InUnion:
    value: decimal.Decimal | Item | None

@dataclass
class InKnownGeneric:
    value: tuple[decimal.Decimal, "Item"]

@dataclass
class WithUnknownBound[T: Sequence[int]]:
    value: T
    item: Item

class Echo[T: Sequence[int]](casty.Actor[T]):
    async def receive(self, msg: T, ctx: Context[T]) -> None:
        ctx.reply(msg)

class Adder(casty.ReplicatedActor[Add | casty.Done[Sum]]):
    def __init__(self) -> None:
        self.refusal = None

    async def receive(self, msg: Add, ctx: Context[Add]) -> None:
        if isinstance(msg, Add):
            self.refusal = Refused("stored with the actor")
            self.refusal.numbers = msg.pair.numbers
            ctx.enqueue(Sum(msg.pair.numbers))
            ctx.reply(len(msg.pair.numbers))

results = asyncio.Queue()

async def add(job: Sum, ctx: JobContext) -> int:
    results.put_nowait(sum(job.numbers))
    return 0

def apply(command: Item, at: LogPosition) -> None:
    results.put_nowait(command)

def create() -> Sequence[int]:
    return b""

def restore(data: Sequence[int]) -> None:
    pass

def setup(system: DistributedActorSystem) -> None:
    system.replicate("adder", Adder)
    system.worker(Sum, add)
    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(create, restore)
"""

HEADERS = {"strings": "from __future__ import annotations", "lazy": ""}


@pytest.fixture(params=HEADERS)
def app(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield the `APPLICATION` module, once with string annotations and once with lazy ones."""
    name = f"annotated_with_{request.param}"
    (tmp_path / f"{name}.py").write_text(HEADERS[request.param] + APPLICATION)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]


async def test_a_local_actor_starts(app: Any) -> None:
    async with casty.ActorSystem() as system:
        echo = await system.spawn(app.Echo)
        assert await echo.ask([3]) == [3]


async def test_messages_errors_jobs_and_callbacks_work(app: Any, tmp_path: Path) -> None:
    async with casty.embedded(tmp_path / "data", app.setup) as system:
        assert await system.ref("adder/1").ask(app.Add(app.Pair("a", [1, 2]))) == 2
        assert await app.results.get() == 3
        await system.append_command(app.Item(7))
        assert await app.results.get() == app.Item(7)


def test_mistyped_error_attribute_stored_by_0_4_still_decodes(app: Any) -> None:
    """An error that Casty 0.4 stored with a mistyped attribute still decodes, because 0.4 never checked its
    type.
    """
    error = [f"{app.__name__}:Refused", "", [], {"numbers": [], "code": "E1"}]
    stored = record_of_packed("casty:Error", {"value": pack(error)})
    decoded: Any = ValueCodec(TypeRegistry(), CodecMode.STATE).decode(stored)
    assert (type(decoded), decoded.code) == (app.Refused, "E1")


def test_the_command_line_loads_the_setup_function(app: Any) -> None:
    assert load(f"{app.__name__}:setup", "system").setup is app.setup


def test_an_unresolvable_field_does_not_hide_the_others(app: Any) -> None:
    hints = field_hints(app.Order)
    assert list(hints) == ["address", "notes", "bytes", "count"]
    assert hints["address"] is app.Order.Address
    assert hints["bytes"] is bytes


@pytest.mark.parametrize("name", ["InUnknownGeneric", "InUnion", "InKnownGeneric", "WithUnknownBound"])
def test_an_unresolvable_name_does_not_hide_the_classes_next_to_it(app: Any, name: str) -> None:
    record = getattr(app, name)
    assert classes_in([record]) == {record, app.Item}


def test_only_the_unresolvable_part_of_a_table_key_matches_anything(app: Any) -> None:
    assert matches(pattern_of(app.Price), 1)
    assert matches(pattern_of(app.Pair), ("a", 1))
    assert not matches(pattern_of(app.Pair), (1, 1))
