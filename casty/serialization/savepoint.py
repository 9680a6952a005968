"""Undo what a constructor changes inside the values that it is given, such as a list that it sorts in place.

Deep copies would cost many times as much as decoding the values. A savepoint only records what each container
and record holds. It treats all values of one class together, so that its loops run in C.
"""

from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import chain, repeat
from operator import attrgetter, eq, is_not
from typing import Any, Final

from casty.serialization.constructors import has_plain_attributes
from casty.serialization.extensions import ENCODERS
from casty.serialization.records import is_model, is_record, record_fields

_SCALARS: Final[frozenset[type]] = frozenset({type(None), bool, float, str, bytes, *ENCODERS})

type _Group = tuple[Any, list[Any]]
"""A class, and some of its instances."""
type _Columns = list[list[Any]]
type _Recorder = Callable[[Savepoint, list[Any]], _Columns]
"""Adds values of one class to a savepoint, and returns their contents in any number of lists."""


class Savepoint:
    """Records the contents of some values, at any depth, so that `roll_back` can put them back."""

    def __init__(self, values: Iterable[object]) -> None:
        self.is_complete = True
        """False if a value holds a mutable object that is neither a standard container nor a plain record."""
        self.undo: list[Callable[[], object]] = []
        seen: set[int] = set()
        pending = _by_class([*values])
        while pending:
            kind, group = pending.pop()
            inner: list[_Group] = []
            for column in _recorder_for(kind)(self, group):
                inner += _by_class(column)
            if not inner:
                continue
            # The result of `migrate` may contain itself, and a state may reach one object by many paths.
            ids = set(map(id, group))
            if len(ids) == len(group) and seen.isdisjoint(ids):
                seen |= ids
                pending += inner
            elif new := {id(value): value for value in group if id(value) not in seen}:
                pending.append((kind, [*new.values()]))

    def roll_back(self) -> None:
        for undo in self.undo:
            undo()


@lru_cache(1024)
def _recorder_for(cls: Any) -> _Recorder:
    """Return the function that adds values of one class to a savepoint."""
    for kinds, recorder in _CONTAINERS:
        if issubclass(cls, kinds):
            return recorder
    if is_model(cls):
        return _record_models
    if is_record(cls):
        names = tuple(field.name for field in record_fields(cls))
        return partial(_record_fields, names) if has_plain_attributes(cls, names) else _give_up
    # An object that is hashed by its value, such as an enum member, a ref or a path, cannot change.
    return _give_up if cls.__hash__ in (None, object.__hash__) else lambda savepoint, group: []


def _record_sequences(savepoint: Savepoint, group: list[Any]) -> _Columns:
    contents = list(map(list, group))
    savepoint.undo.append(partial(_refill, group, group[0].__class__.extend, contents))
    return [_joined(contents)]


def _record_sets(savepoint: Savepoint, group: list[Any]) -> _Columns:
    contents = list(map(set, group))
    savepoint.undo.append(partial(_restore_sets, group, contents))
    return [_joined(contents)]


def _record_dicts(savepoint: Savepoint, group: list[Any]) -> _Columns:
    contents = list(map(dict, group))
    savepoint.undo.append(partial(_refill, group, dict[Any, Any].update, contents))
    return _keys_and_values(savepoint, contents)


def _keys_and_values(savepoint: Savepoint, group: list[Any]) -> _Columns:
    return [_joined(group), _joined(map(group[0].__class__.values, group))]


def _record_models(savepoint: Savepoint, group: list[Any]) -> _Columns:
    return [list(map(vars, group)), list(map(attrgetter("__pydantic_extra__"), group))]


def _record_fields(names: tuple[str, ...], savepoint: Savepoint, group: list[Any]) -> _Columns:
    try:
        columns = [list(map(attrgetter(name), group)) for name in names]
    except AttributeError:  # a field with `init=False` may not be set
        return _give_up(savepoint, group)
    savepoint.undo.append(partial(_restore_fields, group, names, columns))
    return columns


def _give_up(savepoint: Savepoint, group: list[Any]) -> _Columns:
    savepoint.is_complete = False
    return []


_CONTAINERS: Final[list[tuple[Any, _Recorder]]] = [
    ((list, deque), _record_sequences),
    (set, _record_sets),
    (dict, _record_dicts),
    ((tuple, frozenset), lambda savepoint, group: [_joined(group)]),
    (frozendict, _keys_and_values),
]


def _by_class(values: list[Any]) -> list[_Group]:
    """Group values by their class, and leave out the scalars."""
    kinds: set[type[Any]] = set(map(type, values))
    if kinds <= _SCALARS:
        return []
    if len(kinds) == 1:
        return [(kinds.pop(), values)]
    return [(kind, [value for value in values if type(value) is kind]) for kind in kinds - _SCALARS]


def _joined(containers: Iterable[Iterable[Any]]) -> list[Any]:
    return list(chain.from_iterable(containers))


def _restore_fields(records: list[Any], names: tuple[str, ...], columns: _Columns) -> None:
    for name, values in zip(names, columns, strict=True):
        # Reading is quicker than assigning, and a constructor rarely changes another record.
        if any(map(is_not, map(attrgetter(name), records), values, strict=True)):
            any(map(object.__setattr__, records, repeat(name), values))


def _refill(containers: list[Any], add_all: Callable[[Any, Any], object], contents: list[Any]) -> None:
    any(map(containers[0].__class__.clear, containers))
    any(map(add_all, containers, contents, strict=True))


def _restore_sets(sets: list[set[Any]], contents: list[set[Any]]) -> None:
    # Refilling a set that has not changed could alter the order in which it iterates.
    if not all(map(eq, sets, contents, strict=True)):
        _refill(sets, set[Any].update, contents)
