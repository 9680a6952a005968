"""`KnownValues` decodes and encodes attributes, and saves that work for those that do not change (ACTOR-41).

How it works. If the same bytes come several times, and this code encodes their value as these bytes, it keeps a
template of the value. Each message then gets a copy of the template. If the attribute still matches the
template afterwards, it keeps its bytes.

What must never happen: a program notices it. So copies share only objects that Python cannot change. A frozen
dataclass is copied, too, because `object.__setattr__` changes it. A value has no template if code of the user
creates a part of it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import batched, chain
from operator import is_not
from typing import Any, Final
from uuid import UUID

from casty.errors import SerializationError
from casty.values.dataclass_codec import DataclassCodec
from casty.values.records import is_validated
from casty.values.round_trip import PLAIN
from casty.values.types import CommonTypes, TypeRegistry
from casty.values.value_codec import ValueCodec

READINGS = 3
"""Bytes get their template at this reading. Most values that change are gone by then."""

COUNTED_MAX = 1 << 15
"""The counts of readings begin again at so many values. So do the templates, if they have filled MEMORY_MAX."""

MEMORY_MAX = 16 << 20
VALUE_BYTES_MAX: Final = 16 << 10
DEPTH_MAX: Final = 8

_SHARED: Final = PLAIN | {date, datetime, time, timedelta, Decimal}
_MISSING: Final = object()


class _Template:
    """A list, a tuple, a dict or a record. Each of its parts is a shared object or another template."""

    __slots__ = ("_build", "_cls", "_inner", "_parts", "_split", "memory")

    def __init__(self, value: object, types: CommonTypes, depth: int) -> None:
        self._cls = type(value)
        self._split, self._build = _form_of(self._cls, types)
        self._parts = [_template_of(part, types, depth + 1) for part in self._split(value)]
        self._inner = [(at, part) for at, part in enumerate(self._parts) if type(part) is _Template]
        self.memory: int = 768 + 64 * len(self._parts) + sum(part.memory for _, part in self._inner)

    def copy(self) -> object:
        parts = self._parts.copy()
        for at, inner in self._inner:
            parts[at] = inner.copy()
        return self._build(parts)

    def matches(self, value: object) -> bool:
        """It compares by identity, because equal values such as 1 and True have different bytes."""
        if type(value) is not self._cls or len(parts := self._split(value)) != len(self._parts):
            return False
        for at, inner in self._inner:
            if not inner.matches(parts[at]):
                return False
        return sum(map(is_not, parts, self._parts)) == len(self._inner)


def _template_of(value: Any, types: CommonTypes, depth: int) -> Any:
    """Raises ValueError if the value can have none. A list finds a NaN by its identity, so it is not shared."""
    if isinstance(value, Enum) and type(value).__members__.get(value._name_) is value:
        return value
    if value.__class__ in _SHARED and not (value.is_nan() if type(value) is Decimal else value != value):
        return value
    if depth > DEPTH_MAX:
        raise ValueError("its copy would need much of the stack")
    return _Template(value, types, depth)


def _form_of(cls: type, types: CommonTypes) -> tuple[Callable[[Any], list[Any]], Callable[[list[Any]], object]]:
    """The function that splits a value into its parts, and the reverse. Raises ValueError."""
    if cls in (list, tuple):
        return list, cls
    if cls is dict:
        return lambda value: [*chain.from_iterable(value.items())], lambda parts: dict(batched(parts, 2))
    codec = types.codec_for(cls) if types.sent_as(cls) is cls and not is_validated(cls) else None
    if cls is not UUID and not (isinstance(codec, DataclassCodec) and codec.round_trips):
        raise ValueError("other code than its fields creates it")
    if hasattr(cls, "__getattr__"):
        raise ValueError("its own code answers for a field that was deleted")
    names = codec.keys if isinstance(codec, DataclassCodec) else ("int",)
    fields = frozenset(names)

    def split(value: object) -> list[Any]:
        parts = [getattr(value, name, _MISSING) for name in names]
        return parts if not cls.__dictoffset__ or fields.issuperset(vars(value)) else [*parts, _MISSING]

    return split, lambda parts: cls(**dict(zip(names, parts)))  # noqa: B905 (a check costs time)


class KnownValues:
    """The templates of one node, by the bytes of their values. `codec` is that of states."""

    def __init__(self, codec: ValueCodec, types: TypeRegistry) -> None:
        self._codec = codec
        self._types = CommonTypes(types)
        self._templates: dict[bytes | int | None, Any] = {}
        self._readings: dict[int, int] = {}
        """By the hashes of the bytes."""
        self._memory = 0
        types.on_register(self._forget)

    def decode(self, data: bytes) -> object:
        """As `ValueCodec.decode`."""
        if (template := self._templates.get(data)) is not None:
            return template.copy() if type(template) is _Template else template
        value = self._codec.decode(data)
        if type(value) not in PLAIN and len(data) <= VALUE_BYTES_MAX and self._count(data) == READINGS:
            with suppress(ValueError, SerializationError):
                self._learn(data, value)
        return value

    def is_stored_as(self, value: object, data: bytes | int | None) -> bool:
        """Whether it is known that the value has these bytes."""
        template = self._templates.get(data, _MISSING)
        return template.matches(value) if type(template) is _Template else template is value

    def _count(self, data: bytes) -> int:
        if len(self._readings) >= COUNTED_MAX:
            self._readings.clear()
            if self._memory >= MEMORY_MAX:
                self._forget()
        key = hash(data)
        count = self._readings[key] = self._readings.get(key, 0) + 1
        return count

    def _learn(self, data: bytes, value: object) -> None:
        if self._memory < MEMORY_MAX:
            template = _template_of(value, self._types, 0)
            if self._codec.encode(value) == data:  # the bytes of another version must be converted
                self._templates[data] = template
                self._memory += 256 + 2 * len(data) + (template.memory if type(template) is _Template else 0)

    def _forget(self) -> None:
        self._templates.clear()
        self._readings.clear()
        self._memory = 0
