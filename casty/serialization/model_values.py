"""Copies the fields of a pydantic model for its validators, and compares them afterward. Pure.

Validators get a copy of each field, because they may change a value in place. Afterward, the validated fields
are compared with those that were sent, because the receiver gets the latter.
"""

from collections import deque
from collections.abc import Set
from copy import deepcopy
from functools import lru_cache
from operator import is_not
from typing import Any

from casty.serialization.dataclass_codec import IMMUTABLE
from casty.serialization.records import is_model


def copy_for_validators(value: object) -> object:
    """Return what `deep_copy` would, but several times as fast for lists, dicts and plain models."""
    if type(value) in IMMUTABLE:
        return value
    try:
        return _copy(value, {})
    except Exception:  # classes with a custom encoder need not support copying
        return value


def _copy(value: Any, memo: dict[int, Any]) -> object:
    """Copy a value as `deepcopy` does. `memo` preserves shared objects, which even a decoded value can have."""
    identity = id(value)
    if identity in memo:
        return memo[identity]
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType] (the value is `Any`)
    if kind is list or (kind is dict and IMMUTABLE.issuperset(map(type, value))):
        copy = value.copy()
        items = copy
    elif _is_plain_model(kind) and not value.__pydantic_extra__:
        copy = value.__copy__()
        items = copy.__dict__
    else:
        return deepcopy(value, memo)
    memo[identity] = copy
    entries = enumerate(items) if kind is list else items.items()
    for key, item in entries:
        if type(item) not in IMMUTABLE:
            items[key] = _copy(item, memo)
    return copy


@lru_cache(4096)
def _is_plain_model(cls: Any) -> bool:
    """Return whether `cls` is a model that has no private attributes, and leaves copying to pydantic."""
    return (
        is_model(cls)
        and not cls.__private_attributes__
        and all(method.__module__.startswith("pydantic.") for method in (cls.__copy__, cls.__deepcopy__))
    )


def is_coerced(sent: Any, checked: Any) -> bool:
    """Return whether validation coerced any part of a value to a different type, such as "5" to 5."""
    if sent is checked:
        return False
    if type(sent) is not type(checked):
        return bool(sent != checked)
    kind: type = type(sent)  # pyright: ignore[reportUnknownVariableType] (the value is `Any`)
    if issubclass(kind, (dict, frozendict)):
        # Validating a TypedDict reorders its keys, and drops unknown ones.
        if all(type(key) is str for key in sent) and sent.keys() >= checked.keys():
            return any(is_coerced(sent[key], value) for key, value in checked.items())
        if len(checked) < len(sent) and _has_coerced_item(set(sent), set(checked)):
            return True  # two keys have become one, such as 1 and "1"
        return any(map(is_coerced, sent.items(), checked.items(), strict=False))
    if issubclass(kind, (list, tuple, deque)):
        # Usually, pydantic has kept every item.
        return any(map(is_not, sent, checked, strict=False)) and any(
            map(is_coerced, sent, checked, strict=False)
        )
    return issubclass(kind, (set, frozenset)) and _has_coerced_item(sent, checked)


def _has_coerced_item(sent: Set[object], checked: Set[object]) -> bool:
    """Return whether validation coerced an item of a set.

    The items cannot be paired, so their types are compared. An item may change its value, or merge with another
    of its type. If it disappears together with its type, it has merged with an item of another type.
    """
    if not checked or sent == checked:
        return False
    before = set(map(_types_in, sent - checked))
    after = set(map(_types_in, checked - sent))
    has_new_type = bool(before) and not after <= before
    return has_new_type or not before <= set(map(_types_in, checked))


def _types_in(item: Any) -> object:
    """Return the type of a set's item, together with the types of the values that it contains."""
    kind: type[Any] = type(item)  # pyright: ignore[reportUnknownVariableType] (the value is `Any`)
    if issubclass(kind, tuple):
        return kind, tuple(map(_types_in, item))  # pyright: ignore[reportUnknownVariableType] (any items)
    if issubclass(kind, frozenset):
        return kind, frozenset(map(_types_in, item))  # pyright: ignore[reportUnknownVariableType] (any items)
    return kind
