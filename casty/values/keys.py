"""Checks the keys of maps and the elements of sets: no two may be equal, and few may have the same hash.

Sender and receiver use the same checks. The result is the same in every process: it does not depend on Python's
hash seed or on the installed time zones.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from types import MappingProxyType, NoneType
from typing import Any, Final
from zlib import crc32

from casty.values.records import is_named_tuple, is_record, record_fields
from casty.values.zones import is_named_zone, with_sendable_zone

_SAME_HASH_MAX: Final = 64
TEXTS: Final = frozenset({str, bytes})
_SIMPLE: Final = frozenset({str, bytes, int, bool, NoneType})
"""Types with simple equality: no NaN, no parts, no time zone."""


def check_keys(keys: Collection[object]) -> None:
    """Raises `ValueError` if two keys are equal, too many have one hash, or one is mutable."""
    try:
        reject_collisions(keys)
        reject_equal_keys(keys)
    except TypeError:  # not hashable
        raise ValueError("one of its keys or elements is mutable, or holds something mutable") from None


def reject_collisions(keys: Collection[object]) -> None:
    """Raises `ValueError` if more keys have the same hash than chance explains.

    The hashes of numbers are predictable, so a peer could choose a million keys with the same hash, and each
    would be compared with all others. The hashes of strs and bins are safe, because each process has a random
    seed for them.
    """
    if len(keys) > _SAME_HASH_MAX:
        hashes = Counter(_hash(key) for key in keys if type(key) not in TEXTS)
        if max(hashes.values(), default=0) > _SAME_HASH_MAX:
            raise ValueError(f"more than {_SAME_HASH_MAX} of its {len(keys):,} keys or elements share a hash")


def reject_equal_keys(keys: Collection[object]) -> None:
    """Raises `ValueError` if two keys or elements are equal, such as 1, 1.0 and true, or two NaN (VALUE-6).

    Strs and bins are not checked: they equal only their own type, and a map keeps one of two equal keys
    (PAYLOAD-5).
    """
    others = [key for key in keys if type(key) not in TEXTS]
    if not others:
        return
    is_plain = _SIMPLE.issuperset(map(type, others))
    if len(set(others)) != len(others) or not (is_plain or len(set(map(_identity, others))) == len(others)):
        raise ValueError(f"two of its {len(keys):,} keys or elements are equal")
    if not is_plain:
        _reject_mixed_zones(others)


def _reject_mixed_zones(keys: list[object]) -> None:
    """Rejects times in different zones: whether they are equal depends on the zone data of each node."""
    zones = {
        part.tzinfo
        for key in keys
        for part in parts_of(key)
        if isinstance(part, (datetime, time)) and part.tzinfo is not None
    }
    if len(zones) > 1 and any(map(is_named_zone, zones)):
        raise ValueError("its keys or elements are times in several time zones; other nodes may find two equal")


def parts_of(key: object) -> Iterator[object]:
    """The key and all its parts, at any depth."""
    parts: list[object] = [key]  # nested generators would pass each part through all levels above it
    while parts:
        part: object = parts.pop()
        yield part
        kind: type = type(part)
        if kind in (tuple, frozenset):
            parts += _content(part)
        elif kind not in _SIMPLE and is_record(kind):
            parts += _fields(part)


def _fields(value: object) -> Iterator[object]:
    return (getattr(value, field.name, None) for field in record_fields(type(value)))


# Equality as in the specification: by content, and NaN equals NaN. The caller also checks the classes' own
# equality.

_NAN: Final = object()


def _content(key: object) -> Any:
    """The key itself. Hides its type from type checkers, because the caller has checked `type(key)`."""
    return key


def _identity(key: object) -> object:
    kind, content = type(key), _content(key)
    if kind in _SIMPLE:
        return key
    if kind is float:
        return key if content == content else _NAN
    if kind is Decimal:
        return (kind, content.as_tuple()) if content.is_nan() else key
    if kind is complex:
        return key if content == content else (kind, _identity(content.real), _identity(content.imag))
    if kind in (datetime, time):
        return with_sendable_zone(content)
    if kind is tuple or is_named_tuple(kind):
        return tuple(map(_identity, content))
    if kind is frozenset:
        return frozenset(map(_identity, content))
    if is_record(kind):
        return kind, tuple(map(_identity, _fields(key)))
    return key


# Hashes as in Python, but without the random seed: strs, bins, dates and times get a checksum instead. A
# dataclass is hashed by its fields, unless it has its own `__hash__`.


def _hash(key: object) -> int:
    kind = type(key)
    make = _HASHES.get(kind)
    if make is not None:
        return make(key)
    if has_generated(kind, "__hash__") and dataclasses.is_dataclass(kind):
        return hash(tuple(map(_hash, _fields(key))))
    return hash(key)


def has_generated(cls: type, method: str) -> bool:
    """Whether `dataclass` has generated that method, which then has this qualified name."""
    code = getattr(getattr(cls, method, None), "__code__", None)
    return code is not None and code.co_qualname.startswith("__create_fn__.")


def _hash_of_set(items: frozenset[Any]) -> int:
    """The hash of a set, computed as in CPython: it does not depend on the order of the elements."""
    mixed = 0
    for each in map(_hash, items):
        mixed ^= (each ^ 89869747 ^ (each << 16)) * 3644798167 % (1 << 64)
    return hash((mixed, len(items)))


def _hash_of_text(key: object) -> int:
    return crc32(repr(key).encode())


_HASHES: Final[Mapping[type, Callable[[Any], int]]] = MappingProxyType(
    {
        **dict.fromkeys((str, bytes, date, datetime, time), _hash_of_text),
        tuple: lambda items: hash(tuple(map(_hash, items))),
        frozenset: _hash_of_set,
    }
)
