"""Find the record and enum classes that type hints refer to, so that a node can accept them in messages."""

import typing
from collections.abc import Iterable, Iterator
from enum import Enum
from types import get_original_bases
from typing import Any, NewType, TypeVar, cast

from casty.base.annotations import (
    bounds_of,
    hints_of,
    is_type_alias,
    is_typeddict,
    partial_hints_of,
    resolve_alias,
    resolve_in,
)
from casty.serialization.dataclass_codec import is_sendable_class
from casty.serialization.records import is_record, is_validated, record_fields


def classes_in(hints: Iterable[object]) -> set[type]:
    """Return the record and enum classes in `hints` and, recursively, in their field annotations.

    Names that cannot be resolved at runtime are ignored, but the other names in the same annotation are not.
    """
    return {cls for cls in all_classes_in(hints) if is_sendable_class(cls)}


def all_classes_in(hints: Iterable[object]) -> set[type]:
    """Like `classes_in`, but include classes that cannot be sent themselves, such as abstract base classes."""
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
        if issubclass(type(hint), type):  # `isinstance` would trigger the import behind a lazy proxy
            found.add(cast("type", hint))
    return found


def base_arguments(cls: type) -> Iterator[object]:
    """Yield the type arguments of a class's generic bases, such as `R` in `Request[R]` or `Job[R]`."""
    for ancestor in cls.__mro__:
        for base in get_original_bases(ancestor):
            for argument in typing.get_args(base):
                yield resolve_in(ancestor, argument)


def declared_classes(cls: type) -> set[type]:
    """Return the classes that `cls` names in its field annotations and as its reply or result type."""
    return all_classes_in([cls, *base_arguments(cls)])


def _parts(hint: Any) -> Iterator[object]:
    """Yield the components of a type hint, such as union members, type arguments or field annotations."""
    if is_type_alias(hint):
        yield resolve_alias(hint)
    elif isinstance(hint, TypeVar):
        yield from bounds_of(hint)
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
        yield from _field_parts(hint)
    elif is_typeddict(hint):
        for parts in partial_hints_of(hint).values():
            yield from parts


def _field_parts(cls: type) -> Iterator[object]:
    """Yield the type hints of a record's fields, or their resolvable parts."""
    if is_validated(cls):
        yield from field_hints(cls).values()
        return
    parts = partial_hints_of(cls)
    for field in record_fields(cls):
        yield from parts.get(field.name, ())


def field_hints(cls: Any) -> dict[str, object]:
    """Return a record's type hints by field name, as far as they can be resolved at runtime."""
    fields = record_fields(cls)
    if is_validated(cls):  # pydantic has filled in the type arguments, but perhaps not resolved all names
        return {field.name: resolve_in(cls, field.type) for field in fields if field.type is not None}
    hints = hints_of(cls)
    return {field.name: hints[field.name] for field in fields if field.name in hints}
