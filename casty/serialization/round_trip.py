"""Decide whether a value is guaranteed to round-trip or must be test-decoded before sending (VALUE-8).

The msgpack library packs lists, dicts and scalars without calling our encoders, so their contents are checked
here, a whole container at a time for speed. The encoders check all other values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from types import FunctionType, NoneType
from typing import Any, Final

from casty.errors import SerializationError
from casty.serialization.dataclass_codec import is_sendable_class
from casty.serialization.extensions import ENCODERS
from casty.serialization.keys import TEXTS, check_keys, has_generated, parts_of

PLAIN: Final = frozenset({NoneType, bool, int, float, str, bytes})
"""Types that msgpack supports natively, and that always round-trip."""
_NONE: Final[frozenset[type]] = frozenset()
_BUILTIN: Final = PLAIN | ENCODERS.keys() | {tuple, frozenset}
"""Types whose equality is known, so that `check_keys` is enough for keys of these types."""


def kinds_to_try(values: Iterable[Any], known: set[type]) -> AbstractSet[type]:
    """Return the types of any dict keys inside `values` that are not guaranteed to round-trip.

    `known` holds the native msgpack types and the types with an encoder. The values must not be cyclic.
    Raises `ValueError` or `SerializationError` for a value that no node would accept.
    """
    found: AbstractSet[type] = _NONE
    todo = [values]
    for items in todo:  # the loop appends to it
        for value in items:
            kind: object = type(value)  # pyright: ignore[reportUnknownVariableType] (a call would cost time)
            if kind is dict:
                if not TEXTS.issuperset(map(type, value)):
                    found |= key_kinds_to_try(value)
                inside = value.values()
            elif kind is list:
                inside = value
            else:
                if kind not in known:
                    _reject_unsupported(value, buffers=bytearray in known)
                continue
            if not known.issuperset(map(type, inside)):
                todo.append(inside)
    return found


def key_kinds_to_try(keys: Collection[object]) -> AbstractSet[type]:
    """Validate dict keys or set elements, and return the types among them that might not round-trip."""
    if TEXTS.issuperset(map(type, keys)):
        return _NONE
    check_keys(keys)
    if PLAIN.issuperset(map(type, keys)):
        return _NONE
    return {type(part) for key in keys for part in parts_of(key)} - _BUILTIN


def reject_own_equality(kinds: Iterable[type]) -> None:
    """Raise `SerializationError` for key classes that define a custom `__eq__` or `__hash__`.

    These methods could behave differently on another member or after a restart, making replicas diverge.
    """
    for kind in kinds:
        if is_sendable_class(kind) and any(_is_own(kind, name) for name in ("__eq__", "__hash__")):
            raise SerializationError(
                f"{kind.__module__}.{kind.__qualname__} has its own __eq__ or __hash__, so other members may "
                "disagree on which dict keys or set elements are equal; use a list"
            )


def _is_own(kind: type, name: str) -> bool:
    method: object = getattr(kind, name, None)
    if not isinstance(method, FunctionType) or has_generated(kind, name):
        return False
    return str(method.__module__).partition(".")[0] not in ("enum", "pydantic")


def _reject_unsupported(value: Any, *, buffers: bool) -> None:
    """Reject a value that msgpack can encode but cannot decode to the same type (VALUE-1).

    If `buffers` is true, bytearray and memoryview are allowed.
    """
    kind = type(value)  # pyright: ignore[reportUnknownVariableType]
    if kind is not memoryview or not buffers:
        advice = ": use bytes" if kind in (bytearray, memoryview) else ""
        raise SerializationError(f"cannot send a value of type {kind.__module__}.{kind.__qualname__}{advice}")
    if value != bytes(value):
        raise SerializationError(
            f"cannot send a memoryview with item format {value.format!r}: it would arrive as bytes; "
            "use tobytes()"
        )
