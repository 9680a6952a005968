"""Derives the types of an index's values from the return annotation of the `@casty.index` method.

The method returns tuples, called entries, and a *column* is one position in them. Its type lets `Entries`
reject a value that could never match, and return enum members, which an index stores as their values.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime
from enum import Enum
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NewType,
    TypeAliasType,
    Unpack,
    cast,
    get_args,
    get_origin,
)
from uuid import UUID

from casty.base.annotations import hints_of, value_of
from casty.base.frozen_dates import unpatched
from casty.serialization.records import is_named_tuple, record_fields

VALUE_TYPES: Final = frozenset({str, bytes, int, bool, UUID, unpatched(date), unpatched(datetime), NoneType})
"""The types of the values that an index stores."""


def plain_value(value: object) -> object:
    """Convert a `StrEnum` or `IntEnum` member to its plain `str` or `int`. Return anything else unchanged."""
    if isinstance(value, Enum) and isinstance(value, str | int):
        plain: object = value._value_  # not `value`, which a class may override
        return plain
    return value


class Column:
    """The annotated type of the values at one position of an index's entries."""

    def __init__(self, entry_hint: object, position: int) -> None:
        hints = [hint for shape in _options(entry_hint) for hint in _options(_hint_at(shape, position))]
        stored_types = [_stored_type(hint) for hint in hints]
        self.is_known = None not in stored_types
        """Whether the annotation says which types the column has. If not, it may have any."""
        self._types = tuple(cls for cls in stored_types if cls is not None)
        self._enums: list[type[Enum]] = [
            hint for hint in hints if isinstance(hint, type) and issubclass(hint, Enum)
        ]

    def __str__(self) -> str:
        names = ("None" if cls is NoneType else cls.__name__ for cls in self._types)
        return " | ".join(dict.fromkeys(names))

    def may_hold(self, value: object) -> bool:
        """Return whether the index method's return annotation allows the type of `value` in this column."""
        return not self.is_known or isinstance(value, self._types)

    def restore(self, value: object) -> object:
        """Convert a value read from an index back to an enum member, if the column is annotated as an enum."""
        for enum in self._enums:
            with suppress(ValueError):
                member = enum(value)
                if member == value:  # `_missing_` may substitute another member
                    return member
        return value


def _options(hint: Any, aliases: tuple[object, ...] = ()) -> Iterator[Any]:
    """Yield the alternatives of a type hint, looking through unions, aliases and wrappers."""
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if isinstance(origin, TypeAliasType):
        if origin not in aliases:
            yield from _options(value_of(origin) or Any, (*aliases, origin))
    elif isinstance(hint, NewType):
        yield from _options(hint.__supertype__, aliases)
    elif origin is Annotated:
        yield from _options(arguments[0], aliases)
    elif origin is Literal:
        yield from map(type, arguments)
    elif origin is UnionType:
        for argument in arguments:
            yield from _options(argument, aliases)
    else:
        yield NoneType if hint is None else hint


def _hint_at(shape: Any, position: int) -> object:
    """Return the type hint of one item of a tuple type, or `Any` if it is unknown."""
    origin = get_origin(shape) or shape
    items: tuple[object, ...] = ()
    if origin is tuple:
        items = get_args(shape)
    elif isinstance(origin, type) and is_named_tuple(origin):
        hints = hints_of(origin)
        items = tuple(hints.get(field.name, Any) for field in record_fields(origin))
    if len(items) == 2 and items[1] is ...:
        return items[0]
    if position >= len(items) or any(map(is_unpacked, items[: position + 1])):
        return Any
    return items[position]


def is_unpacked(hint: object) -> bool:
    """Return whether an item of a tuple type stands for any number of items, as `*tuple[int, ...]` does."""
    return get_origin(hint) is Unpack or getattr(hint, "__unpacked__", False)


def _stored_type(hint: object) -> type | None:
    """Return the type that an index stores for values of the type `hint`, or None if it is unknown."""
    if not isinstance(hint, type):
        return None
    for base in (str, int):  # this covers enums, and `bool`, which sorts as an int
        if issubclass(hint, base):
            return base
    cls = unpatched(cast("type[object]", hint))
    return cls if cls in VALUE_TYPES else None
