"""Notices a change in a flat value by comparing a shallow copy, which is much faster than encoding it. Pure.

A value is *flat* if it is a scalar, a record whose fields are declared as scalars, or a collection of either.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum
from functools import partial
from types import FunctionType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, TypeAliasType, get_args, get_origin

from casty.base.annotations import value_of
from casty.errors import SerializationError
from casty.serialization.codegen import is_built_directly
from casty.serialization.dataclass_codec import IMMUTABLE, DataclassCodec, EnumCodec
from casty.serialization.fields import is_mutable
from casty.serialization.keys import has_generated
from casty.serialization.record_codecs import ConvertedCodec
from casty.serialization.records import is_named_tuple, record_fields
from casty.serialization.registry import TypeRegistry
from casty.serialization.type_hints import field_hints

type Copy = Callable[[Any], object]
"""Makes a shallow copy of a flat value. Two copies are equal only if the value has not changed between them."""

_SEQUENCES: Final = frozenset({list, tuple, deque, set, frozenset})
_MAPPINGS: Final = frozenset({dict, frozendict, defaultdict, Counter})
_HINT_LEVELS_MAX: Final = 8
"""The depth at which a type hint no longer counts as a scalar. An alias may contain itself."""


def _constant(value: object) -> None:
    """The `Copy` of a value that cannot change."""


class FlatValues:
    """Finds the `Copy` for a value, assuming that its records match their annotations."""

    def __init__(self, types: TypeRegistry) -> None:
        self._types = types
        self._by_class: dict[type, Copy | None] = dict.fromkeys(IMMUTABLE, _constant)
        self._of_many: dict[type, Copy] = {}
        """For each class of flat records that can change, the `Copy` of a collection of them."""

    def copier_of(self, value: Any) -> Copy | None:
        """Return the function that copies `value`, or None if the value is not flat."""
        cls: type[object] = value.__class__
        if cls in _SEQUENCES:
            return self._of_items(value)
        if cls not in _MAPPINGS:
            return self._by_class[cls] if cls in self._by_class else self._add_class(cls)
        if self._of_items(value) is list and (copy_values := self._of_items(value.values())) is not None:
            return partial(_copy_mapping, copy_values)
        return None

    def _of_items(self, items: Collection[object]) -> Copy | None:
        classes = set(map(type, items))
        for cls in classes:
            copy_item = self._by_class[cls] if cls in self._by_class else self._add_class(cls)
            if copy_item is not _constant:
                return self._of_many.get(cls) if len(classes) == 1 else None
        return list

    def _add_class(self, cls: type) -> Copy | None:
        copy: Copy | None = None
        with suppress(SerializationError):
            codec = self._types.codec_for(cls) if self._types.sent_as(cls) is cls else None
            if isinstance(codec, EnumCodec):
                copy = _constant
            elif codec is not None and (copy := _of_record(codec)):
                self._of_many[cls] = partial(_copy_records, list(map(_column_reader, codec.keys)))
        self._by_class[cls] = copy
        return copy


def _of_record(codec: DataclassCodec) -> Copy | None:
    if isinstance(codec, ConvertedCodec) or not is_built_directly(codec):
        return None
    cls: Any = codec.cls
    hints = field_hints(cls)
    if not all(key in hints and _is_scalar(hints[key], _HINT_LEVELS_MAX) for key in codec.keys):
        return None
    # The copy of a list relies on `==` to notice that one of its items has been replaced.
    compares_all = is_named_tuple(cls) or (
        has_generated(cls, "__eq__") and all(field.compare for field in record_fields(cls))
    )
    return _constant if compares_all and not is_mutable(codec) else codec.values_of


def _is_scalar(hint: Any, levels: int) -> bool:
    """Return whether every value of a type is immutable, including its contents."""
    origin = get_origin(hint)
    if not levels:
        return False
    if isinstance(hint, TypeAliasType):
        return (value := value_of(hint)) is not None and _is_scalar(value, levels - 1)
    if isinstance(hint, NewType):
        return _is_scalar(hint.__supertype__, levels - 1)
    if origin is Annotated:
        return _is_scalar(get_args(hint)[0], levels - 1)
    if origin in (UnionType, tuple, frozenset):
        parts = [part for part in get_args(hint) if part is not ...]
        return bool(parts) and all(_is_scalar(part, levels - 1) for part in parts)
    if isinstance(hint, type):
        return hint in IMMUTABLE or issubclass(hint, Enum)
    return hint is None or origin is Literal


def _column_reader(name: str) -> Copy:
    """Return a function that lists one field of many records, in half the time that `attrgetter` needs."""

    def read(records: Collection[Any]) -> object:
        return [record.field for record in records]

    return FunctionType(read.__code__.replace(co_names=(name,)), {})


def _copy_records(columns: list[Copy], records: Collection[object]) -> object:
    return list(records), [read(records) for read in columns]


def _copy_mapping(copy_values: Copy, mapping: dict[object, object]) -> object:
    return list(mapping), copy_values(mapping.values())
