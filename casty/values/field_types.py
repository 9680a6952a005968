"""Compares values with type hints, to find a stored field whose type has changed (spec VALUE-12).

Python does not enforce hints. So a writer lists the fields that do not fit its own hints, and a reader refuses
only the others. A hint that names no kind of stored value, such as a protocol or a ref, allows any value.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Collection, Iterable, Mapping
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, TypeAliasType

from casty.values.dataclass_codec import DataclassCodec, is_sendable_class
from casty.values.extensions import COLLECTIONS, ENCODERS
from casty.values.record_codecs import ConvertedCodec
from casty.values.round_trip import PLAIN
from casty.values.type_hints import field_hints, value_of

_KINDS: Final[frozenset[object]] = PLAIN | {*ENCODERS, *COLLECTIONS, list, dict, tuple, set, frozenset}
_NUMBERS: Final[Mapping[type, tuple[type, ...]]] = {float: (float, int), complex: (complex, float, int)}


class Check:
    """Whether a value fits one hint. Unless it `is_deep`, only the class of the value counts."""

    def __init__(self, fits: Callable[[object], bool], *, is_deep: bool = False) -> None:
        self.fits = fits
        self.is_deep = is_deep
        self.fitting: set[type] = set()
        """Classes whose values all fit."""

    def fits_and_caches(self, value: object) -> bool:
        """As `fits`. Adds the class to `fitting` if only that counts."""
        is_fitting = self.fits(value)
        if is_fitting and not self.is_deep:
            self.fitting.add(type(value))
        return is_fitting

    def fits_all(self, values: Collection[object]) -> bool:
        return self.fitting.issuperset(map(type, values)) or all(map(self.fits_and_caches, values))


_ANY: Final = Check(lambda value: True)


def check_of(hint: Any, aliases: tuple[object, ...] = ()) -> Check:
    """`aliases` are those that contain this hint."""
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if isinstance(origin, TypeAliasType):
        value = None if origin in aliases else value_of(origin)
        return _ANY if value is None else check_of(value, (*aliases, origin))
    if isinstance(hint, NewType) or origin is Annotated:
        return check_of(arguments[0] if arguments else hint.__supertype__, aliases)
    if origin is Literal:
        return Check(lambda value: value in arguments, is_deep=True)
    parts = [check_of(argument, aliases) for argument in arguments]
    if origin in (typing.Union, UnionType):
        return Check(
            lambda value: any(part.fits(value) for part in parts), is_deep=any(part.is_deep for part in parts)
        )
    cls: Any = NoneType if hint is None else dict if typing.is_typeddict(origin) else origin
    if is_sendable_class(cls):
        name = cls.__module__, cls.__qualname__  # its module may have been reloaded
        return Check(lambda value: any((each.__module__, each.__qualname__) == name for each in _bases(value)))
    if not _is_kind(cls):
        return _ANY
    kinds = _NUMBERS.get(cls, (cls,))
    if all(part is _ANY for part in parts) or origin is not cls:
        return Check(lambda value: isinstance(value, kinds))
    is_fixed = cls is tuple and arguments[-1] is not ...
    return Check(lambda value: isinstance(value, kinds) and _items_fit(value, parts, is_fixed), is_deep=True)


def _is_kind(cls: object) -> bool:
    """Whether it is a built-in type of stored values, or an abstract collection."""
    if not isinstance(cls, type):
        return False
    return cls in _KINDS or (cls.__module__ == "collections.abc" and Iterable in cls.__mro__)


def _bases(value: object) -> tuple[type, ...]:
    return type(value).__mro__


def _items_fit(value: Any, parts: list[Check], is_fixed: bool) -> bool:
    if is_fixed:
        return len(value) == len(parts) and all(p.fits(item) for p, item in zip(parts, value, strict=True))
    if type(value) not in _KINDS:
        return True
    has_values = len(parts) > 1 and hasattr(value, "values")
    return parts[0].fits_all(value) and (not has_values or parts[1].fits_all(value.values()))


@functools.lru_cache(4096)
def field_checks(codec: DataclassCodec) -> dict[str, Check]:
    """The checks of a record, by the fields whose hints do not allow all values."""
    hints = {} if isinstance(codec, ConvertedCodec) else field_hints(codec.cls)
    return {name: check for name, hint in hints.items() if (check := check_of(hint)) is not _ANY}


def mismatched_fields(codec: DataclassCodec, fields: Mapping[str, object]) -> list[str]:
    """The names of the fields whose values do not fit."""
    checks = field_checks(codec).items()
    return [name for name, check in checks if name in fields and not check.fits_all((fields[name],))]
