"""Decide the order in which a set in a log command iterates (COMMIT-6). Pure.

A set whose hashes are the same in every process already has one order, and a callback may have depended on it.
It stays an ordinary set, because another order would make the replay of a log give another state. Any other set
iterates in the order of its encoding.
"""

import dataclasses
from collections.abc import Callable, Iterable
from datetime import datetime, time, timedelta
from numbers import Number
from types import NoneType
from typing import Any, Final
from uuid import UUID

from casty.serialization.keys import has_generated
from casty.serialization.ordered_sets import OrderedFrozenSet, OrderedSet
from casty.serialization.records import is_model, record_fields

_SCALARS: Final = (int, bool, NoneType, UUID, timedelta)
"""The types whose every value has the same hash in all processes."""


def decode_in_order(decode: Callable[[Any], Any], elements: Any) -> object:
    """Build a set with `decode`, which validates its `elements`, and give it an order that members share."""
    value = decode(elements)
    if len(elements) < 2 or _have_portable_hashes(elements):
        return value
    return OrderedSet(elements) if type(value) is set else OrderedFrozenSet(elements)


def _have_portable_hashes(values: list[Any]) -> bool:
    """Return whether hashable values are known to have the same hashes in every process."""
    unvisited = values.copy()
    while unvisited:
        value = unvisited.pop()
        if value.__class__ not in _SCALARS:
            parts = _hashed_parts(value)
            if parts is None:
                return False
            unvisited += parts
    return True


def _hashed_parts(value: Any) -> Iterable[object] | None:
    """Return the parts from which a value's hash is computed, or None if it also depends on the process."""
    cls: Any = value.__class__
    if cls in (str, bytes):
        return None if value else ()  # the empty string hashes to 0
    hashed_as = next(base for base in cls.__mro__ if "__hash__" in vars(base))
    if hashed_as in (tuple, frozenset):
        return [*value]
    if hashed_as is frozendict:
        return [*value, *value.values()]
    if issubclass(cls, Number):  # this includes an `IntEnum`, whereas other enums hash their names
        return () if value == value else None  # a NaN hashes its address
    if issubclass(cls, (datetime, time)):
        return None if value.utcoffset() is None else ()  # a naive one is hashed like bytes
    if is_model(hashed_as) and cls.__hash__.__module__.startswith("pydantic."):
        return [getattr(value, field.name, None) for field in record_fields(cls)]
    if has_generated(hashed_as, "__hash__"):
        hashed = [
            each for each in dataclasses.fields(hashed_as) if (each.compare if each.hash is None else each.hash)
        ]
        return [getattr(value, field.name) for field in hashed]
    return None
