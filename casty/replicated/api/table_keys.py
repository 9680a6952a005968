"""The keys of a `Table`: their order, and how a new version finds out that they have changed (ACTOR-95).

A row lies at the bytes of its key's values. These depend on the code in two ways. The first is the declared
type of the keys: `pattern_of` describes it. The second is the values of enums and the fields of named tuples:
a table counts its `samples_in`, and the record holds each sample with the bytes that it had.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, timedelta
from enum import Enum, Flag
from types import NoneType, UnionType
from typing import Any, Final, NewType, TypeAliasType, Union, cast, get_args, get_origin, get_type_hints
from uuid import UUID

from casty.base.text import shown
from casty.values.records import is_named_tuple, record_fields

type Sample = tuple[type, object]
"""A member of an enum, or a named tuple whose values are the names of its fields. The class comes first,
because samples of two classes may be equal."""

ANY_KEYS: Final = ".*"

_LETTERS: Final = {str: "s", int: "i", UUID: "u", bytes: "b", datetime: "m", date: "d", NoneType: "a"}
_INTEGER_BYTES_MAX: Final = 127


def sort_key(key: object) -> bytes:
    """Bytes that are ordered as the keys are, and equal if the keys are (spec REPLICA-7). Raises TypeError."""
    match key:
        case Enum():
            return sort_key(key.value)
        case str():
            return b"s" + _terminated(key.encode(errors="surrogatepass"))
        case int():
            return b"i" + _integer(key)
        case bytes():
            return b"b" + _terminated(key)
        case UUID():
            return b"u" + key.bytes
        case tuple():
            return b"t" + b"".join(map(sort_key, cast("tuple[object, ...]", key))) + b"\0"
        case datetime():
            offset = key.utcoffset()
            since = key.replace(tzinfo=None) - datetime.min - (offset or timedelta())
            return (b"l" if offset is None else b"m") + _integer(since // timedelta(microseconds=1))
        case date():
            return b"d" + _integer(key.toordinal())
        case None:
            return b"a"
        case _:
            kinds = "str, bytes, int, UUID, date, datetime, None, an enum, or a tuple of these"
            raise TypeError(
                f"the key of a Table is {shown(key)}, of type {type(key).__name__}; expected {kinds}"
            )


def _terminated(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff") + b"\0\0"


def _integer(number: int) -> bytes:
    size = (abs(number).bit_length() + 7) // 8
    if size > _INTEGER_BYTES_MAX:
        raise TypeError(
            f"an integer in the key of a Table has {size:,} bytes; the limit is {_INTEGER_BYTES_MAX}"
        )
    if number < 0:
        return bytes((0x80 - size,)) + (number + (1 << 8 * size) - 1).to_bytes(size)
    return bytes((0x80 + size,)) + number.to_bytes(size)


def samples_in(key: Any) -> Iterator[Sample]:
    """The parts of a key whose `sort_key` another version may change."""
    kind = type(cast("object", key))
    if isinstance(key, Flag):
        bits = list(key)  # it leaves out a member that has several bits, or none
        is_complete = bits and sum(bit.value for bit in bits) == key.value
        yield from ((kind, member) for member in (bits if is_complete else [key]))
    elif isinstance(key, Enum):
        yield kind, key
    elif isinstance(key, tuple):
        parts: Any = cast("object", key)
        if is_named_tuple(kind):
            yield kind, parts._make(parts._fields)
        for part in parts:
            yield from samples_in(part)


def pattern_of(hint: Any, outer: tuple[object, ...] = ()) -> str:
    """A regular expression for the keys of a declared type. It admits all where the hint is not understood."""
    origin, arguments, inner = get_origin(hint) or hint, get_args(hint), (*outer, hint)
    if hint in outer:
        return ANY_KEYS
    if isinstance(hint, TypeAliasType | NewType):
        return pattern_of(hint.__supertype__ if isinstance(hint, NewType) else hint.__value__, inner)
    if origin in (Union, UnionType):  # pyright: ignore[reportDeprecated]
        return f"(?:{'|'.join(pattern_of(each, inner) for each in arguments)})"
    if origin is tuple and arguments and ... not in arguments:
        return f"t{''.join(pattern_of(each, inner) for each in arguments)};"
    return _pattern_of_class(cast("type[object]", origin), inner) if isinstance(origin, type) else ANY_KEYS


def _pattern_of_class(cls: type[object], outer: tuple[object, ...]) -> str:
    if is_named_tuple(cls):
        hints: dict[str, object] = {}
        with suppress(NameError):  # a type that is local, or imported only for type checkers
            hints = get_type_hints(cls)
        return f"t{''.join(pattern_of(hints.get(field.name, Any), outer) for field in record_fields(cls))};"
    if tuple in cls.__mro__:
        return f"t{ANY_KEYS};"
    is_abstract = issubclass(cls, Enum) and not cls.__members__
    return ANY_KEYS if is_abstract else _form_of_class(cls)


def matches(pattern: str, key: object) -> bool:
    """Whether the key equals one of the type with this `pattern_of`."""
    return re.fullmatch(pattern, _form_of(key)) is not None


def _form_of(key: object) -> str:
    if isinstance(key, tuple):
        return f"t{''.join(map(_form_of, cast('tuple[object, ...]', key)))};"
    return _form_of_class(type(key))


def _form_of_class(cls: type) -> str:
    other = f"<{cls.__name__}>" if issubclass(cls, Enum) else ANY_KEYS
    return next((letter for kind, letter in _LETTERS.items() if issubclass(cls, kind)), other)
