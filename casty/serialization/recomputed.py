"""Refuse a stored value in which an object that a constructor recomputes has a second holder (ACTOR-41). Pure.

Such an object is not stored: loading builds a new one. The other holder would get a separate copy, and a later
change through one of the two would not show in the other.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from casty.serialization.dataclass_codec import DataclassCodec, attribute_names
from casty.serialization.ordered_sets import SETS
from casty.serialization.records import is_record

_MUTABLE: Final = (list, deque, dict, defaultdict, Counter, *SETS)


@dataclass(frozen=True, slots=True, eq=False)
class _Recomputed:
    """Notes, among the mutable objects that an encoder lists, which of them a record's constructor builds."""

    record: object
    attribute: str
    objects: list[object]


def recomputed_in(codec: DataclassCodec, record: object) -> list[object]:
    """Check a record's other attributes, and return what a stored value's encoder must list for them."""
    listed: list[object] = []
    for attribute, here, there in codec.reject_other_attributes(record):
        if objects := _mutables_in([here], record):
            # The constructor finds these again: the objects that the fields reach, and any that a module holds.
            kept = _mutables_in([there, *codec.fields_of(record).values()], record)
            if built := [each for key, each in objects.items() if key not in kept]:
                listed += [_Recomputed(record, attribute, built), *built]
    return listed


def split_in(listed: list[object]) -> str | None:
    """Return why some recomputed object among those that an encoder has listed would be split, or None."""
    notes = [each for each in listed if type(each) is _Recomputed]
    if not notes:
        return None
    occurrences = Counter(map(id, listed))
    owners: dict[int, _Recomputed] = {}
    for note in notes:
        occurrences.subtract(map(id, note.objects))
    for note in notes:
        for each in note.objects:
            if occurrences[id(each)] or owners.setdefault(id(each), note).record is not note.record:
                return (
                    f"a {type(each).__qualname__} in {type(note.record).__qualname__}.{note.attribute} is also "
                    "held elsewhere, but would be loaded as two, because the constructor recomputes that "
                    "attribute; make it a field, or store a copy made with copy.deepcopy() in the other place"
                )
    return None


def _mutables_in(values: Iterable[object], outside: object) -> dict[int, object]:
    """Return the mutable containers and records in some values, by id, without entering `outside`."""
    found: dict[int, object] = {}
    visited = {id(outside)}
    pending: list[Any] = [*values]
    while pending:
        each = pending.pop()
        kind: Any = each.__class__
        if id(each) in visited:
            continue
        if issubclass(kind, (*_MUTABLE, tuple, frozendict)):
            pending += each.values() if issubclass(kind, (dict, frozendict)) else each
        elif is_record(kind):
            pending += (getattr(each, name, None) for name in attribute_names(each))
        else:
            continue
        visited.add(id(each))
        if each.__class__.__hash__ in (None, object.__hash__):
            found[id(each)] = each
    return found
