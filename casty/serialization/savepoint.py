"""Undo what a constructor changes inside the values that it is given, such as a list that it sorts in place.

Deep copies would cost many times as much as decoding the values. A savepoint only notes what each container
and record holds. It treats all values of one class together, so that its loops run in C.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, repeat
from operator import attrgetter, eq
from typing import Any, Final

from casty.serialization.constructors import has_plain_attributes
from casty.serialization.extensions import ENCODERS
from casty.serialization.records import is_model, is_record, record_fields

_SCALARS: Final[frozenset[type]] = frozenset({type(None), bool, float, str, bytes, *ENCODERS})


class Savepoint:
    """Notes the contents of some values, at any depth, so that `roll_back` can put them back."""

    def __init__(self, values: Iterable[object]) -> None:
        self.is_complete = True
        """False if a value holds a mutable object that is neither a standard container nor a plain record."""
        self._undo: list[Callable[[], object]] = []
        seen: set[int] = set()
        pending = _by_class([*values])
        while pending:
            kind, group = pending.pop()
            inner = [each for column in self._note(kind, group) for each in _by_class(column)]
            if not inner:
                continue
            # The result of `migrate` may contain itself, and a state may reach one object by many paths.
            new = {key: value for key, value in zip(map(id, group), group, strict=True) if key not in seen}
            if len(new) == len(group):
                seen.update(new)
                pending += inner
            elif new:
                pending.append((kind, [*new.values()]))

    def roll_back(self) -> None:
        for undo in self._undo:
            undo()

    def _note(self, kind: Any, group: list[Any]) -> list[list[Any]]:
        """Note the contents of some values of one class, and return them in any number of lists."""
        if issubclass(kind, (tuple, frozenset)):
            return [_joined(group)]
        if issubclass(kind, (list, deque)):
            contents = list(map(list[Any], group))
            self._undo.append(partial(_refill, group, group[0].__class__.extend, contents))
            return [_joined(contents)]
        if issubclass(kind, set):
            sets = list(map(set[Any], group))
            self._undo.append(partial(_restore_sets, group, sets))
            return [_joined(sets)]
        if issubclass(kind, dict):
            maps = list(map(dict[Any, Any], group))
            self._undo.append(partial(_refill, group, dict[Any, Any].update, maps))
            return [_joined(maps), _joined(map(dict[Any, Any].values, maps))]
        if kind is frozendict:
            return [_joined(group), _joined(each.values() for each in group)]
        if is_model(kind):
            return [list(map(vars, group)), list(map(attrgetter("__pydantic_extra__"), group))]
        if (names := _plain_fields(kind)) is not None:
            with suppress(AttributeError):  # a field with `init=False` may not be set
                columns = [list(map(attrgetter(name), group)) for name in names]
                self._undo += [partial(_assign, group, *each) for each in zip(names, columns, strict=True)]
                return columns
        # An object that is hashed by its value, such as an enum member, a ref or a path, cannot change.
        if is_record(kind) or kind.__hash__ in (None, object.__hash__):
            self.is_complete = False
        return []


@lru_cache(1024)
def _plain_fields(cls: type) -> tuple[str, ...] | None:
    """Return the field names of a dataclass, or None for another class, or if a field is a property."""
    if not is_record(cls):
        return None
    names = tuple(field.name for field in record_fields(cls))
    return names if has_plain_attributes(cls, names) else None


def _by_class(values: list[Any]) -> list[tuple[type[Any], list[Any]]]:
    """Group values by their class, and leave out the scalars."""
    kinds: set[type[Any]] = set(map(type, values))
    if len(kinds) == 1:
        return [(kind, values) for kind in kinds - _SCALARS]
    return [(kind, [value for value in values if type(value) is kind]) for kind in kinds - _SCALARS]


def _joined(containers: Iterable[Iterable[Any]]) -> list[Any]:
    return list(chain.from_iterable(containers))


def _assign(records: list[Any], name: str, values: list[Any]) -> None:
    any(map(object.__setattr__, records, repeat(name), values))


def _refill(containers: list[Any], add_all: Callable[[Any, Any], object], contents: list[Any]) -> None:
    any(map(containers[0].__class__.clear, containers))
    any(map(add_all, containers, contents, strict=True))


def _restore_sets(sets: list[set[Any]], contents: list[set[Any]]) -> None:
    # Refilling a set that has not changed could alter the order in which it iterates.
    if not all(map(eq, sets, contents, strict=True)):
        _refill(sets, set[Any].update, contents)
