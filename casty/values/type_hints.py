"""Find the record and enum classes that type hints refer to, so that a node can accept them in messages."""

from __future__ import annotations

import dataclasses
import sys
import typing
from collections.abc import Iterable, Iterator
from enum import Enum
from types import SimpleNamespace
from typing import Any, NewType, TypeAliasType, TypeVar

from casty.values.dataclass_codec import is_sendable_class
from casty.values.records import is_record, is_validated, record_fields


def classes_in(hints: Iterable[object]) -> set[type]:
    """Return the record and enum classes in `hints` and, recursively, in their field annotations.

    Names that cannot be resolved at runtime are ignored.
    """
    found: set[type] = set()
    seen: set[int] = set()
    open_hints = list(hints)
    kept_alive = list(open_hints)  # an `id` in `seen` may be used again after its object is freed
    while open_hints:
        hint = open_hints.pop()
        if id(hint) in seen:
            continue
        seen.add(id(hint))
        parts = list(_parts(hint))
        kept_alive += parts
        open_hints += parts
        if is_sendable_class(hint):
            found.add(hint)
    return found


def _parts(hint: Any) -> Iterator[object]:
    """Yield the components of a type hint, such as union members, type arguments or field annotations."""
    if isinstance(hint, TypeAliasType):
        yield value_of(hint)
    elif isinstance(hint, TypeVar):
        yield from hint.__constraints__ or (hint.__bound__,)
    elif isinstance(hint, NewType):
        yield hint.__supertype__
    elif isinstance(hint, Enum):  # in a Literal
        yield type(hint)
    elif isinstance(hint, list):  # the parameters of a Callable
        yield from hint
    elif (origin := typing.get_origin(hint)) is not None:
        yield origin
        yield from typing.get_args(hint)
    elif isinstance(hint, type) and is_record(hint):
        yield from field_hints(hint).values()


def value_of(alias: TypeAliasType) -> object:
    """Return the target of a type alias, or None if it cannot be resolved at runtime."""
    try:
        return alias.__value__
    except Exception:  # it uses names that only type checkers can resolve
        return None


def field_hints(cls: Any) -> dict[str, object]:
    """Return a record's type hints by field name, as far as they can be resolved at runtime."""
    fields = record_fields(cls)
    if is_validated(cls):  # pydantic has filled in the type arguments, but perhaps not resolved all names
        known = [field for field in fields if field.type is not None]
        return {field.name: _hint_alone(cls, field).get(field.name, field.type) for field in known}
    try:
        hints = typing.get_type_hints(cls)
    except Exception:  # one field cannot be resolved, so resolve each one alone
        hints = dict[str, Any]()
        for field in fields:
            if field.type is not None:
                hints |= _hint_alone(cls, field)
    return {field.name: hints[field.name] for field in fields if field.name in hints}


def _hint_alone(cls: type, field: dataclasses.Field[Any]) -> dict[str, object]:
    names: dict[str, object] = {}
    for base in reversed(cls.__mro__):
        names |= vars(sys.modules.get(base.__module__, SimpleNamespace()))
    try:
        return typing.get_type_hints(SimpleNamespace(__annotations__={field.name: field.type}), globalns=names)
    except Exception:
        return {}
