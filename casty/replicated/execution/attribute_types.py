"""Infers an attribute's type from its initial value, and converts stored values to it (ACTOR-95).

`receive` may assign a value of any type. If it differs from the initial type, the record's metadata names
the initial type. A mismatched value without that metadata must therefore have been written by another
version of the class, unless it is a number in an untyped record of store format 4.
"""

import re
from collections import Counter, defaultdict, deque
from decimal import Decimal
from enum import Enum
from itertools import chain, islice
from types import NoneType
from typing import Any, Final, cast, get_args

from casty.base.frozen_dates import unpatched
from casty.base.text import shown
from casty.replicated.api.table import Table, state_of
from casty.replicated.api.table_keys import ANY_KEYS, matches, pattern_of
from casty.serialization.collision_advice import collision_advice
from casty.serialization.extensions import ENCODERS
from casty.serialization.field_types import check_of

_MAPPINGS: Final[tuple[type, ...]] = (dict, frozendict, Counter, defaultdict, Table)
_FAMILIES: Final[tuple[tuple[type, ...], ...]] = (_MAPPINGS, (list, tuple, deque), (set, frozenset))
"""Groups of collection types that are automatically converted to one another."""
_COLLECTIONS: Final = frozenset(chain(*_FAMILIES)) - {frozendict}
"""Stored metadata calls a frozendict "object", like any registered class. Another name would not match it."""
_NUMBERS: Final = frozenset({bool, int, float, complex, Decimal})
_BUILT_IN: Final = frozenset({*_COLLECTIONS, *_NUMBERS, *ENCODERS, str, bytes})


class AttributeType:
    """The type of an actor attribute, inferred from the value that the constructor assigns."""

    def __init__(self, first: Any) -> None:
        self.cls = unpatched(type(cast("object", first)))
        self.kind = _kind_of(self.cls)
        """The type name that is stored as metadata when the attribute holds a value of another type."""
        declared = get_args(getattr(first, "__orig_class__", None)) if self.cls is Table else ()
        self._key_type, self._value_type = declared or (Any, Any)
        self._keys = pattern_of(self._key_type)
        self._values = check_of(self._value_type)
        self.declared = "" if self._keys == ANY_KEYS else self._keys
        """The metadata for a table: its key and value types, if the constructor declares them."""
        if self._value_type is not Any:
            self.declared += "=" + _name_of(self._value_type)
        self._first = first

    def metadata_for(self, value: object) -> str:
        """Return the metadata that lets this version load `value` without treating it as a type mismatch."""
        return "" if self._fits(type(value)) else self.kind

    def _fits(self, cls: type[object]) -> bool:
        if self.cls is NoneType or (cls is NoneType and self.cls not in _COLLECTIONS):
            return True
        return cls is self.cls or _kind_of(unpatched(cls)) == self.kind

    def mismatch(self, value: Any, note: str) -> str | None:
        """Explain why a stored value with the type metadata `note` has the wrong type, or return None."""
        cls = type(cast("object", value))
        if cls is Table and (fault := state_of(value).fault()):
            return fault
        if cls is self.cls:
            if self.declared and note != self.declared:
                return self._row_mismatch(value)
            return None
        if not self.is_other_mapping(cls) and (note == self.kind or self._fits(cls)):
            return None
        advice = collision_advice(cls, [self.cls])
        return f"it has the type {cls.__qualname__}; expected {self.cls.__qualname__}{advice}"

    def is_other_mapping(self, cls: type) -> bool:
        """Return whether `cls` is dict-like although the attribute began as a `Table`, or the reverse."""
        return (cls is Table) != (self.cls is Table) and cls in _MAPPINGS and self.cls in _MAPPINGS

    def was_untyped_in_0_3(self, value: object) -> bool:
        """Return whether an untyped record of store format 4 holds `value` here without metadata.

        Such a record treats all numbers as one type, except that it keeps `float` and `Decimal` apart.
        """
        classes = {type(value), self.cls}
        return classes <= _NUMBERS and classes != {float, Decimal}

    def _row_mismatch(self, table: Table[Any, Any]) -> str | None:
        """Check a table's first and last rows against its declared types, and describe any mismatch."""
        for key in (*islice(table, 1), *islice(reversed(table), 1)):
            if not matches(self._keys, key):
                return f"it has the key {shown(key)}; expected {self._key_type}"
            if not self._values.fits(table[key]):
                return f"it has the value {shown(table[key])}; expected {_name_of(self._value_type)}"
        return None

    def convert(self, value: Any) -> object:
        """Convert a collection to this attribute's type, or return None if that cannot be done losslessly."""
        cls = type(cast("object", value))
        if cls is self.cls or not any(cls in family and self.cls in family for family in _FAMILIES):
            return None
        content = state_of(value).as_dict() if cls is Table else value
        if self.cls is defaultdict:
            return defaultdict(self._first.default_factory, content)
        if self.cls is deque:
            limited = deque(content, self._first.maxlen)
            return limited if len(limited) == len(content) else None
        try:
            converted = cast("Any", self.cls)(content)
        except TypeError:  # a Table supports only certain key types
            return None
        if self.mismatch(converted, ""):
            return None
        return cast("object", converted)


def _name_of(hint: object) -> str:
    """Return a type's name without module prefixes, so that the name stays the same if a class moves."""
    if isinstance(hint, type):
        return hint.__qualname__
    return re.sub(r"(\w+\.)+", "", repr(hint))


def _kind_of(cls: type) -> str:
    """Return the name used to compare attribute types.

    All dataclasses get the same name, because an attribute may hold any of several dataclasses.
    """
    if cls in _BUILT_IN or issubclass(cls, Enum):
        return cls.__name__
    return "object"
