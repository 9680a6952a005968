"""`KnownValues` against a codec that decodes and encodes everything."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, is_dataclass, make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from math import nan
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import pydantic
import pytest

from casty import SerializationError
from casty.replicated import known_values
from casty.replicated.known_values import KnownValues
from casty.values.types import TypeRegistry
from casty.values.value_codec import ValueCodec
from tests.replicated.inside import calls_of
from tests.replicated.scripts import ADD, World, do, note, read
from tests.support import seeds

made: list[None] = []


class Tier(Enum):
    BASIC = 1
    GOLD = 2


@dataclass(frozen=True)
class Frozen:
    a: Any
    b: Any = 1


@dataclass(slots=True)
class Slots:
    a: Any
    b: Any = field(kw_only=True)


class Pair(NamedTuple):
    a: Any
    b: Any


@dataclass(frozen=True)
class Counted:
    a: Any
    b: Any

    def __post_init__(self) -> None:
        made.append(None)


class Model(pydantic.BaseModel):
    a: Any
    b: Any = 1


Older = make_dataclass("Older", ["a"])
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
EQUAL: list[list[Any]] = [
    [1, True, 1.0, Decimal(1), Decimal("1.0")],
    [0.0, -0.0, None, nan, Decimal("NaN")],
    [NOON, NOON.astimezone(timezone(timedelta(hours=1)))],
    ["a", b"a", Tier.BASIC, Tier.GOLD, 1 << 70],
]
"""Most values of a row are equal, and have other bytes."""
MAKERS: list[Callable[[Any, Any], object]] = [
    *(Frozen, Frozen, Pair, Counted),
    lambda a, b: Slots(a, b=b),
    lambda a, b: Model(a=a),
    lambda a, b: [a, b],
    lambda a, b: (a, b),
    lambda a, b: {"a": a, 1: b},
    lambda a, b: deque([a, b]),
    lambda a, b: UUID(int=7),
]


def any_value(random: Random, depth: int) -> object:
    if depth == 0 or random.random() < 0.3:
        return random.choice(random.choice(EQUAL))
    return random.choice(MAKERS)(any_value(random, depth - 1), any_value(random, depth - 1))


def parts_in(value: Any) -> Iterator[Any]:
    yield value
    kind: type = value.__class__
    inner: Iterable[Any] = value.values() if kind is dict else value if kind in (list, tuple, Pair) else ()
    if is_dataclass(kind):
        inner = [getattr(value, name, None) for name in "ab"]
    for part in inner:
        yield from parts_in(part)


def change(value: object, random: Random) -> None:
    """Changes one part in any way that Python allows."""
    part, name = random.choice(list(parts_in(value))), random.choice("abc")
    old = getattr(part, name, None)
    new = random.choice(next((row for row in EQUAL if old in row), EQUAL[0]))
    steps: list[Callable[[], object]] = [
        lambda: object.__setattr__(part, name, new),
        lambda: object.__setattr__(part, name, list(getattr(part, name))),
        lambda: object.__delattr__(part, name),
        lambda: object.__setattr__(part, "int", 8),
        lambda: object.__setattr__(part, "__class__", Counted),
        lambda: part.append(new),
        lambda: part.reverse(),
        lambda: part.pop(),
        lambda: part.update(a=part.pop("a")),
        lambda: part.update({True: part.pop(1)}),
    ]
    for step in random.sample(steps, len(steps)) if not isinstance(part, Enum) else ():
        with suppress(AttributeError, TypeError, LookupError):
            step()
            return


def bytes_of(codec: ValueCodec, value: object) -> bytes | None:
    try:
        return codec.encode(value)
    except SerializationError:
        return None


@pytest.mark.extended
@seeds(10)
def test_no_program_notices_the_templates(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """ACTOR-41"""
    monkeypatch.setattr(known_values, "COUNTED_MAX", 40)
    monkeypatch.setattr(known_values, "MEMORY_MAX", 60_000)
    random, types, older = Random(seed), TypeRegistry(), TypeRegistry()
    types.register(Frozen, "frozen")
    older.register(Older, "frozen")
    codec = ValueCodec(types, stored=True)
    known, earlier, kept = KnownValues(codec, types), dict[int, object](), 0
    stored = [codec.encode([Tier.GOLD]), ValueCodec(older, stored=True).encode(Older(1))]
    for step in range(1000):
        if step % 20 == 0 and (new := bytes_of(codec, any_value(random, 3))):
            stored[2:] = [new, *stored[2:6]]
        if step == 700:
            types.register(Tier, "tier")
        data = random.choice(stored)
        made.clear()
        expected, calls = codec.decode(data), len(made)
        value = known.decode(data)
        assert (repr(value), len(made)) == (repr(expected), 2 * calls)
        assert bytes_of(codec, value) == bytes_of(codec, expected)
        for part in parts_in(value):
            if part != part or part.__class__ in (Frozen, Slots, Model, list, dict, deque, UUID):
                assert id(part) not in earlier
                earlier[id(part)] = part
        if random.random() < 0.6:
            change(value, random)
        if known.is_stored_as(value, data):
            assert bytes_of(codec, value) == data
            kept += 1
    assert kept > 100


@dataclass(slots=True)
class Lookup:
    data: dict[str, int]

    def __getattr__(self, name: str) -> int | None:
        return self.data.get(name)


def test_a_class_that_answers_each_name_is_read_like_any_other() -> None:
    codec = ValueCodec(types := TypeRegistry(), stored=True)
    known, data = KnownValues(codec, types), codec.encode(Lookup({"a": 1}))
    assert [known.decode(data) for _ in range(5)] == [Lookup({"a": 1})] * 5


def test_a_constructor_that_is_replaced_gets_the_fields_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    codec, original = ValueCodec(TypeRegistry(), stored=True), Frozen.__init__
    codec.decode(data := codec.encode(Frozen(3, 4)))
    monkeypatch.setattr(Frozen, "__init__", lambda self, b, a: original(self, a, b))
    assert vars(codec.decode(data)) == {"a": 3, "b": 4}


async def test_an_attribute_that_stays_is_not_encoded_again(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ACTOR-41"""
    encoded = calls_of(monkeypatch, ValueCodec, "encode")
    await world.start()
    await world.ask("it", note(Frozen(NOON)))
    for _ in range(known_values.READINGS):
        await world.ask("it", ADD)
    encoded.clear()
    await world.ask("it", ADD)
    assert encoded
    assert [Frozen(NOON)] not in [value for _, value, *_ in encoded]

    await world.ask("it", read(lambda self, ctx: object.__setattr__(self.notes[0], "a", "thrown away")))
    await world.ask("it", do(lambda self, ctx: object.__setattr__(self.notes[0], "b", True)))
    assert await world.ask("it", read(lambda self, ctx: repr(self.notes))) == repr([Frozen(NOON, b=True)])
