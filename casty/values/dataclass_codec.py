"""`DataclassCodec` and `EnumCodec`: turn an instance of one class into plain values and back.

Sender and receiver of a message may have different versions of a class, so unknown and missing fields are
allowed. A command must mean the same on all members, so its fields must be exactly those of the class
(COMMIT-6).
"""

from __future__ import annotations

import dataclasses
import inspect
import typing
from abc import ABCMeta
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from enum import Enum, EnumType, Flag
from functools import cached_property
from operator import attrgetter
from types import FunctionType, MemberDescriptorType
from typing import Any, Final, TypeGuard

from casty.base.text import clipped, shown, text_of
from casty.errors import SerializationError
from casty.values.keys import has_generated
from casty.values.packing import is_array
from casty.values.records import UNSET, is_record, record_fields

OPTIONAL: Final = "?"
"""Follows the name of a field that has its default, in a command (COMMIT-8)."""
ABSENT: Final = object()
"""Stands for a field that has no value."""

_BUILTINS = (str, bytes, bytearray, int, float, complex, list, tuple, dict, set, frozenset, deque)
_CONSTANT_FACTORIES: Final = frozenset({*_BUILTINS, bool, Counter})
"""Default factories with the same result on every node and at any time."""


class DataclassCodec:
    """The codec of one dataclass. Fields are sent with their names."""

    __slots__ = (
        "_defaults",
        "_varying",
        "at_init",
        "cls",
        "constants",
        "keys",
        "name",
        "names",
        "required",
        "round_trips",
        "values_of",
    )

    def __init__(self, cls: type, name: str) -> None:
        """Raises `SerializationError` if instances of the class cannot be created from their fields."""
        fields = record_fields(cls)
        self.cls: Callable[..., object] = cls
        self.name = name
        """The name of the class on the wire."""
        self.keys = tuple(field.name for field in fields)
        """The names of the fields, in order."""
        self.names = frozenset(self.keys)
        self.at_init = frozenset(field.name for field in fields if field.init)
        self.values_of = _getter(self.keys) if self.at_init == self.names else self._values_if_set
        """Returns the values of the fields. One that the constructor does not need may be `ABSENT`."""
        self.required = tuple(field.name for field in fields if field.init and _has_no_default(field))
        self._defaults = tuple(field for field in fields if not _has_no_default(field))
        self._varying = tuple(field.name for field in fields if field.init and has_varying_default(field))
        self.constants = constant_defaults(cls)
        self.round_trips = self._inspect(cls)
        """Whether decoding surely returns an equal instance. If not, each value is tried before it is sent."""

    def _inspect(self, cls: Any) -> bool:
        """The value of `round_trips`. Raises `SerializationError` if no instance can be created."""
        _reject_unbuildable(cls, self.at_init)
        return self.at_init == self.names and _round_trips(cls, self.names)

    def _values_if_set(self, value: object, /) -> tuple[object, ...]:
        return tuple(getattr(value, k) if k in self.at_init else getattr(value, k, ABSENT) for k in self.keys)

    def fields_of(self, value: object) -> dict[str, object]:
        """The fields that are set, by name. Raises `SerializationError` if the constructor needs another."""
        try:
            values = self.values_of(value)
        except AttributeError:
            if asked := [key for key in self.keys if key in self.at_init and not hasattr(value, key)]:
                raise SerializationError(f"{self.name} has no value for its field {asked[0]!r}") from None
            raise
        return {key: field for key, field in zip(self.keys, values, strict=True) if field is not ABSENT}

    def build(self, fields: dict[str, Any], *, exact: bool = False) -> object:
        """An instance with these fields. Unknown fields are ignored; missing ones get their defaults.

        The constructor and `__post_init__` run. Then fields that the constructor does not accept are set.

        With `exact`, for commands, unknown fields are an error, and so are missing ones whose default differs
        each time. The fields then get exactly the values of the appended command, even if the constructor
        changes them: it may use the clock or settings, which differ between members.
        """
        try:
            if exact and not self.round_trips:
                self._check(fields, exact=True)
                return self._build_again(fields)
            if fields.keys() == self.at_init:
                return self.cls(**fields)
            self._check(fields, exact=exact)
            return self._construct(fields)
        except (SerializationError, KeyboardInterrupt):
            raise
        except BaseException as error:  # no exception of a user class may end the node, not even SystemExit
            raise construction_error(self.name, error) from error

    def restore(self, fields: dict[str, Any]) -> object:
        """An instance with exactly these values, whatever the constructor does. Missing fields get any default.

        The caller has checked the names. Raises `SerializationError` if the instance cannot be created.
        """
        try:
            if self.round_trips:
                return self._build_again(fields)
            copies = {key: deep_copy(field) for key, field in fields.items()}
            value = self._build_again(fields)
            for key, copy in copies.items():
                if copy is not fields[key] and copy != fields[key]:  # `__post_init__` has changed it in place
                    object.__setattr__(value, key, copy)
            return value
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            raise construction_error(self.name, error) from error

    def reject_other_attributes(self, value: object) -> None:
        """Raises `SerializationError` for an attribute that is no field, unless `restore` gives it back."""
        attributes = vars(value)
        again = self.restore({key: deep_copy(field) for key, field in self.fields_of(value).items()})
        for key in sorted(attributes.keys() - self.names - {"__orig_class__"}):
            here, there = attributes[key], getattr(again, key, ABSENT)
            has_identity = (
                type(here) is type(there) and type(here).__eq__ is object.__eq__ and not isinstance(here, Enum)
            )
            is_cached = isinstance(inspect.getattr_static(self.cls, key, None), cached_property)
            if here != there and not has_identity and not is_cached:
                raise SerializationError(f"the attribute {key!r} of {self.name} would be lost: make it a field")

    def mark_unset(self, value: Any, unset: object) -> None:
        """Records in a new instance which fields the sender has not set. Only pydantic models keep that."""

    def _check(self, fields: dict[Any, Any], *, exact: bool) -> None:
        fields.pop(UNSET, None)
        if any(type(key) is not str for key in fields):
            raise SerializationError(f"{self.name} has a field whose name is not a str")
        if exact:
            self._reject_other_fields(fields)
        if missing := [key for key in self.required if key not in fields]:
            text = f"{self.name} lacks its field {missing[0]!r}, which has no default"
            shapes = f"; the command has {listed(fields)}, and this node {listed(self.keys)}" if exact else ""
            raise SerializationError(text + shapes)

    def _build_again(self, fields: dict[Any, Any]) -> object:
        """The instance exactly as it was appended. If the constructor now rejects these fields, the instance is
        created without it, because a command that was applied once must be applied again after a restart."""
        try:
            value = self._construct(fields)
        except KeyboardInterrupt:
            raise
        except BaseException:
            value = self._without_constructor()
        for key, field in fields.items():
            if getattr(value, key, ABSENT) is not field:
                with suppress(AttributeError):  # a computed property cannot be set
                    object.__setattr__(value, key, field)
        return value

    def _without_constructor(self) -> object:
        cls: Any = self.cls
        value: object = cls.__new__(cls)
        for field in self._defaults:
            made = field.default_factory
            object.__setattr__(value, field.name, field.default if made is dataclasses.MISSING else made())
        return value

    def _construct(self, fields: dict[str, Any]) -> object:
        value = self.cls(**{key: field for key, field in fields.items() if key in self.at_init})
        for key in self.names - self.at_init:
            if key in fields:
                object.__setattr__(value, key, fields[key])  # works for frozen classes, too
        return value

    def _reject_other_fields(self, fields: dict[str, Any]) -> None:
        """Rejects fields that would make the states of members differ for ever: a field that some members do
        not know, or a default that is different on each member. Constant defaults are allowed."""
        unknown = [key for key in fields if key not in self.names]
        made = [key for key in self._varying if key not in fields]
        if unknown or made:
            why = f"does not know {listed(unknown)}" if unknown else f"makes a new default for {listed(made)}"
            raise SerializationError(
                f"{self.name} has the fields {listed(fields)} in the command, and {listed(self.keys)} "
                f"on this node, which {why}"
            )


class EnumCodec:
    """The codec of one enum. A member is sent as its value, or for replicated actors as its name (VALUE-10)."""

    __slots__ = ("_by_name", "_is_flag", "_members", "cls", "name")

    def __init__(self, cls: EnumType, name: str) -> None:
        self.cls: Callable[[object], object] = cls
        self.name = name
        """The name of the class on the wire."""
        self._members: Mapping[object, object] = cls._value2member_map_ if type(cls) is EnumType else {}
        self._by_name: Mapping[str, Any] = cls._member_map_
        self._is_flag = issubclass(cls, Flag)

    def value_of(self, member: Any) -> object:
        value: object = member._value_  # not `value`, which a class may override
        return value

    def round_trips(self, member: object) -> bool:
        """Whether the value surely leads back to this member."""
        value = self.value_of(member)
        return type(value) in (int, str) and self._members.get(value) is member

    def member(self, value: object) -> object:
        """The member with this value. Raises `SerializationError` if there is none."""
        try:
            return self.cls(value)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            here: Iterable[object] = getattr(self.cls, "_value2member_map_", ())
            raise SerializationError(
                f"{construction_error(self.name, error)}; it has {listed(here)}"
            ) from error

    def name_of(self, member: Any) -> str | list[str | int] | None:
        """The name of a member, or the names of flags. None for a member that `_missing_` has created."""
        if self._is_flag and isinstance(member._value_, int):
            names, rest = self._split(member._value_)
            return [*names, rest] if rest else [*names]
        name: str = getattr(member, "_name_", "")
        return name if self._by_name.get(name) is member else None

    def _split(self, value: int) -> tuple[list[str], int]:
        """The names of these bits, and the bits without one. A combination counts only if it adds a bit."""
        flags = {flag._name_: flag._value_ for flag in self._by_name.values() if isinstance(flag._value_, int)}
        names, rest = list[str](), value
        for name, bits in sorted(flags.items(), key=lambda flag: (flag[1] < 0, flag[1].bit_count(), flag[0])):
            if bits & value == bits and bits & rest:
                names.append(name)
                rest &= ~bits
        return sorted(names), rest

    def member_named(self, name: object) -> object:
        """The reverse of `name_of`. Raises `SerializationError`.

        `_missing_` gets no unknown name. Its substitute would be saved, and the stored member would be lost.
        """
        if not is_array(name):
            return self._named(name)
        if not self._is_flag:
            return self._named(name[0] if len(name) == 1 else name)
        value = rest = name.pop() if name and type(name[-1]) is int else 0
        for each in name:
            value |= self._named(each)._value_
        flags = self.member(value)
        if self._split(value)[1] != rest or self.value_of(flags) != value:
            raise SerializationError(
                f"the bits {rest:#b} of {self.name} had no name, and mean something else in this version: "
                "give the new flags other bits"
            )
        return flags

    def _named(self, name: object) -> Any:
        if type(name) is not str or name not in self._by_name:
            raise SerializationError(
                f"{self.name} has no member {shown(name)}; it has {listed(self._by_name)}. Add the member; "
                "if it was renamed, keep the old name as an alias: `OLD = NEW`"
            )
        return self._by_name[name]


def deep_copy(value: object) -> object:
    """A copy for code that may change it in place; the value itself if it cannot be copied."""
    try:
        return deepcopy(value)
    except Exception:  # a registered class need not allow it
        return value


def construction_error(name: str, error: BaseException) -> SerializationError:
    """The error for an exception of a user's class."""
    return SerializationError(f"{name} could not be created: {type(error).__name__}: {clipped(text_of(error))}")


def listed(names: Iterable[object]) -> str:
    """The names of fields, for an error text."""
    return clipped(", ".join(map(shown, names))) or "nothing"


def is_sendable_class(cls: object) -> TypeGuard[type]:
    """Whether it is a record or an enum. Reads only its type, because it may be a proxy that loads code."""
    kind = type(cls)
    found: Any = cls
    return issubclass(kind, EnumType) or (issubclass(kind, type) and is_record(found))


def constant_defaults(cls: Any) -> dict[str, object]:
    """The defaults that are the same on every node, always. A command may lack these fields (COMMIT-6)."""
    return {
        field.name: field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        for field in record_fields(cls)
        if field.init and not _has_no_default(field) and not has_varying_default(field)
    }


def _getter(keys: tuple[str, ...]) -> Callable[[object], tuple[object, ...]]:
    if len(keys) > 1:
        return attrgetter(*keys)
    if not keys:
        return lambda value: ()
    only = attrgetter(keys[0])
    return lambda value: (only(value),)


def _has_no_default(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def has_varying_default(field: dataclasses.Field[Any]) -> bool:
    """Whether the field's default may differ between nodes or over time."""
    factory = field.default_factory
    made = typing.get_origin(factory) or factory
    return factory is not dataclasses.MISSING and made not in _CONSTANT_FACTORIES


def _round_trips(cls: Any, keys: frozenset[str]) -> bool:
    """Whether only code generated by `dataclass` creates instances, and sets and reads their fields."""
    return (
        type(cls) in (type, ABCMeta)
        and has_generated(cls, "__init__")
        and _parameters(cls.__init__) == keys  # `__init__` may be inherited
        and getattr(cls, "__post_init__", None) is None
        and (cls.__setattr__ is object.__setattr__ or has_generated(cls, "__setattr__"))
        and has_plain_attributes(cls, keys)
    )


def has_plain_attributes(cls: Any, keys: Iterable[str]) -> bool:
    """Whether no code of the class runs to allocate an instance, or to read these attributes."""
    return (
        cls.__new__ is object.__new__
        and cls.__getattribute__ is object.__getattribute__
        and not any(_is_computed(cls, key) for key in keys)
    )


def _parameters(method: FunctionType) -> frozenset[str]:
    """The names of a method's parameters, without `self`."""
    code = method.__code__
    return frozenset(code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount])


def _is_computed(cls: type, key: str) -> bool:
    found: object = inspect.getattr_static(cls, key, None)
    kind = type(found)
    return hasattr(kind, "__get__") and kind is not MemberDescriptorType


def _reject_unbuildable(cls: Any, at_init: frozenset[str]) -> None:
    if issubclass(cls, _BUILTINS):
        raise SerializationError(
            f"{cls.__qualname__} is a dataclass that inherits from a built-in type; its content would be lost"
        )
    for parameter in inspect.signature(cls).parameters.values():
        if (
            parameter.default is parameter.empty
            and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
            and parameter.name not in at_init
        ):
            raise SerializationError(
                f"{cls.__qualname__} cannot be created from its fields: its constructor needs "
                f"{parameter.name!r}, which is not a field"
            )
