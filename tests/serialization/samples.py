"""Random values that use every form of the encoding, for the round-trip tests and the fuzzer's corpus."""

import dataclasses
import enum
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
from pydantic import BaseModel

from casty.base import _protocol as p
from casty.serialization.registry import TypeRegistry


class Color(enum.Enum):
    RED = 1
    GREEN = 2


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass
class Box:
    value: Any


@dataclass(frozen=True, slots=True)
class Empty:
    pass


@dataclass(frozen=True)
class Options:
    value: Any = None
    count: int = 0
    ratio: float = 0.0
    color: Color = Color.RED
    tags: list[Any] = field(default_factory=list)


@dataclass
class Hooked:
    value: Any

    def __post_init__(self):
        pass


class Point(NamedTuple):
    x: Any
    y: int = 0


class Line(BaseModel):
    count: int = 1
    notes: list[str] = []


class Invoice(BaseModel):
    lines: list[Line]
    value: Any = None


def new_registry():
    types = TypeRegistry(())
    for cls in (Color, Access, Box, Empty, Options, Hooked, Point, Line, Invoice):
        types.register(cls, cls.__name__)
    return types


def extension(code, body):
    return msgpack.ExtType(code, msgpack.packb(body))


def table(column, padding=100):
    return extension(p.EXT_TABLE, [bytes(padding), column])


KEYS = [
    lambda random: random.choice(["", "a", "b?", "é", "name"]),
    lambda random: random.choice([0, -1, 19, 2**63, -(2**70)]),
    lambda random: random.randbytes(2),
    lambda random: date(2026, 1, random.randint(1, 31)),
    lambda random: UUID(int=random.getrandbits(128)),
    lambda random: random.choice(list(Color)),
    lambda random: (random.randrange(9), "key"),
    lambda random: frozendict({"key": random.randrange(9)}),
]
SCALARS = [
    *KEYS,
    lambda random: random.choice([None, True, False, 0.0, -0.0, 1.5, float("nan")]),
    lambda random: datetime(2026, 1, 2, random.randrange(24), tzinfo=random.choice([None, UTC])),
    lambda random: time(random.randrange(24), fold=random.randrange(2)),
    lambda random: timedelta(random.randint(-2, 2), 5),
    lambda random: Decimal(random.choice(["0", "-0", "1.50", "1E+9"])),
    lambda random: complex(random.randrange(3), 1),
    lambda random: Access(random.randrange(4)),
    lambda random: Empty(),
    lambda random: Line(**some(random, count=random.randrange(3), notes=["a"] * random.randrange(2))),
]


def some(random, **fields):
    return {name: value for name, value in fields.items() if random.random() < 0.5}


def new_maker(random, levels):
    """Return a function that makes values of one random shape. Only values that are alike form columns."""
    if not levels:
        scalar = random.choice(SCALARS)
        return lambda: scalar(random)
    inner = new_maker(random, levels - 1)
    other = new_maker(random, random.randrange(levels))
    key = random.choice(KEYS)
    sizes = random.choice([[0, 1, 2], [0, 1, 7], [2, 6]])

    def several(make=inner):
        return [make() for _ in range(random.choice(sizes))]

    def pairs():
        return {key(random): value for value in several()}

    def options():
        ratio = random.choice([0.0, -0.0, 2.5])
        count = random.choice([0, False, 7])
        return Options(
            **some(random, value=inner(), count=count, ratio=ratio, color=Color.GREEN, tags=[other()])
        )

    return random.choice(
        [
            several,
            pairs,
            options,
            lambda: tuple(several()),
            lambda: {"first": inner(), "second": other()},
            lambda: random.choice([inner, other])(),
            lambda: Box(inner()),
            lambda: Hooked(inner()),
            lambda: Point(inner(), random.randrange(2)),
            lambda: Invoice(lines=several(lambda: SCALARS[-1](random)), **some(random, value=inner())),
            lambda: random.choice([set, frozenset])(several(lambda: key(random))),
            lambda: deque(several(), random.choice([None, 9])),
            lambda: defaultdict(list, pairs()),
            lambda: frozendict(pairs()),
            lambda: Counter(several(lambda: key(random))),
        ]
    )


def new_value(random, levels):
    """Return a list, tuple or dict that is usually long enough for a table."""
    make = new_maker(random, levels)
    items = [make() for _ in range(random.choice([2, 6, 7, 14]))]
    return random.choice([items, items, tuple(items), dict(enumerate(items))])


def exactly(value):
    """Describe a value so that types, signs of zero, orders of keys and unset fields count, and NaNs match."""
    kind = type(value)
    if isinstance(value, BaseModel):
        return kind, exactly(vars(value)), sorted(value.model_fields_set)
    if dataclasses.is_dataclass(value):
        return kind, [exactly(getattr(value, each.name)) for each in dataclasses.fields(value)]
    if isinstance(value, (dict, frozendict)):
        return kind, getattr(value, "default_factory", None), list(map(exactly, value.items()))
    if isinstance(value, (list, tuple, deque)):
        return kind, getattr(value, "maxlen", None), list(map(exactly, value))
    if isinstance(value, (set, frozenset)):
        # A set in a command has a subclass that keeps its order.
        return isinstance(value, set), sorted(repr(exactly(item)) for item in value)
    return kind, hex(value) if kind is int else repr(value)
