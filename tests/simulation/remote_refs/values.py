"""The random values and errors that programs send, and a description by which two of them are compared."""

import asyncio
import enum
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

import casty
from casty import ActorFailedError, ActorRef, ApplicationError, CastyError

SHOWN_LENGTH_MAX: Final = 100
"""A longer string is described by its length and hash."""


class Color(enum.Enum):
    RED = 1
    PAIR = (1, "x")


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: Any
    y: Any = 0


@dataclass(frozen=True, slots=True)
class Box[T]:
    item: T


@dataclass
class Base:
    one: Any = 1
    many: list[Any] = field(default_factory=list[Any])


@dataclass(kw_only=True)
class Derived(Base):
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.size = len(self.many)


class Refused(ApplicationError, LookupError):
    """An error that cannot be rebuilt by passing its `args` to its constructor."""

    def __init__(self, *, why: object) -> None:
        super().__init__("refused")
        self.why = why


@dataclass
class SoldOut(ApplicationError):
    item: Any


VALUE_CLASSES: Final[tuple[type, ...]] = (Color, Rights, Point, Box, Base, Derived)

ERRORS: Final[dict[str, Callable[[object], BaseException]]] = {
    "bug": lambda value: ValueError("a bug\nin two lines"),
    "timeout": lambda value: TimeoutError(),
    "cancellation": lambda value: asyncio.CancelledError(),
    "group with a bug": lambda value: ExceptionGroup("several", [KeyError("k"), Refused(why=value)]),
    "plain application error": lambda value: ApplicationError("no", value),
    "refused": lambda value: Refused(why=value),
    "sold out": SoldOut,
    "group of application errors": lambda value: ExceptionGroup("several", [SoldOut(value), Refused(why=1)]),
}
"""The exceptions that a handler can raise. Each function takes a value for the exception to carry."""

SCALARS: Final[tuple[object, ...]] = (
    *(None, True, False),
    *(0, 1, -1, 2**63, 2**64, -(2**63) - 1, 10**40),
    *(1.0, -0.0, float("inf"), 1j, Decimal("1.50")),
    *("", "é\0", b"\xff", UUID(int=7)),
    *(date(2020, 2, 29), datetime(2020, 1, 1, fold=1), datetime(2020, 1, 1, tzinfo=UTC), timedelta(-1, 1)),
    *(Color.RED, Color.PAIR, Rights(3), Rights(0)),
)
RARE_SCALARS: Final[tuple[object, ...]] = (float("nan"), b"x" * 300_000, "é" * 700_000)
"""The large ones fill a connection's buffer, so that later senders have to wait."""


def draw_key(random: Random, depth: int) -> object:
    """Return a hashable value with up to `depth` levels of nesting."""
    if depth == 0 or random.random() < 0.35:
        return random.choice(SCALARS)
    items = [draw_key(random, depth - 1) for _ in range(random.randint(0, 3))]
    first = items[0] if items else None
    candidates: list[object] = [tuple(items), frozenset(items), Point(first), Box(first)]
    return random.choice(candidates)


def draw_value(random: Random, depth: int = 3) -> object:
    """Return a serializable value with up to `depth` levels of nesting."""
    if depth == 0 or random.random() < 0.35:
        return random.choice(RARE_SCALARS if random.random() < 0.05 else SCALARS)
    items = [draw_value(random, depth - 1) for _ in range(random.randint(0, 3))]
    first = items[0] if items else None
    mapping: dict[object, object] = {draw_key(random, min(depth - 1, 1)): item for item in items}
    candidates: list[object] = [
        *(items, tuple(items), deque(items, maxlen=5)),
        *(set(mapping), frozenset(mapping), mapping, defaultdict[object, object](list, mapping)),
        *(Point(first), Box(first), Base(first), Derived(one=first, many=items)),
    ]
    return random.choice(candidates)


def describe(value: object) -> str:
    """Describe a value or an error with its exact types, which `==` ignores, and without the names of nodes."""
    kind = type(value).__name__
    if isinstance(value, ActorRef):
        return f"ref to {value.name}"
    if isinstance(value, str | bytes) and len(value) > SHOWN_LENGTH_MAX:
        return f"{kind} of length {len(value)} with hash {hash(value)}"
    parts = _describe_parts(value)
    if parts is None:
        return repr(value)
    return f"{kind}({', '.join(parts)})"


def _describe_parts(value: object) -> list[str] | None:
    """Describe each part of an error, a record or a collection. Return None for any other value."""
    if isinstance(value, BaseException):
        return [describe(part) for part in _parts_of_error(value)]
    if is_dataclass(value):
        return [describe(getattr(value, each.name)) for each in fields(value)]
    # An empty deque and an empty defaultdict have settings that can get lost too.
    settings = [repr(getattr(value, name)) for name in ("maxlen", "default_factory") if hasattr(value, name)]
    if isinstance(value, dict):
        return settings + [describe(item) for item in cast("dict[object, object]", value).items()]
    if isinstance(value, set | frozenset):
        return sorted(describe(item) for item in cast("Iterable[object]", value))
    if isinstance(value, list | tuple | deque):
        return settings + [describe(item) for item in cast("Iterable[object]", value)]
    return None


def _parts_of_error(error: BaseException) -> list[object]:
    """Return what a caller can read from an error. Casty's own texts are left out, because they name nodes."""
    if isinstance(error, ActorFailedError):
        text = "" if hasattr(casty, error.error_type) else error.message
        actor_name = error.actor and error.actor[0]
        return [error.effect, error.error_type, text, actor_name, error.message_type]
    if isinstance(error, CastyError):
        return [error.effect]
    if isinstance(error, ApplicationError):
        return [error.args, vars(error)]
    return []
