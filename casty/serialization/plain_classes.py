"""Decide whether a class is plain, which lets members send it without registering it (VALUE-2).

A dataclass, named tuple, pydantic model or enum is plain if none of its code runs when an instance is created,
used as a dict key or set element, or freed. Without TLS anyone can claim to be a member, and can name a class
of any imported library, so the inspection itself must not run the class's code either.
"""

import inspect
from dataclasses import MISSING, Field
from enum import Enum, EnumType, Flag
from types import FunctionType, MemberDescriptorType, MethodType, WrapperDescriptorType
from typing import Any, Final

from casty.serialization.defaults import has_custom_factory
from casty.serialization.error_text import has_only_standard_types
from casty.serialization.introspection import module_of, mro_of, namespace_of, qualname_of
from casty.serialization.migration import has_migrate
from casty.serialization.record_codecs import PydanticCodec
from casty.serialization.records import is_record, is_validated, record_fields

_STANDARD_MODULES: Final = frozenset(
    {
        "abc",
        "builtins",
        "enum",
        "typing",
        "pydantic.main",
        "pydantic.root_model",
        "pydantic._internal._dataclasses",
        "pydantic._internal._model_construction",
    }
)
"""The modules that provide the bases, metaclasses and methods of plain classes."""

# The methods that Python or the decoder may call, for each kind of class.
_ACCESS_HOOKS: Final = ("__getattribute__", "__getattr__", "__setattr__", "__class__")
_HOOKS: Final = (*_ACCESS_HOOKS, "__hash__", "__eq__", "__del__")
_RECORD_HOOKS: Final = (*_HOOKS, "__new__", "__init__", "__post_init__", "model_post_init")
_TUPLE_HOOKS: Final = (*_RECORD_HOOKS, "__iter__", "__len__")
_ENUM_HOOKS: Final = (*_HOOKS, "_missing_")  # the members exist already, so no constructor runs
_FLAG_HOOKS: Final = (*_ENUM_HOOKS, "__new__", "_iter_member_", "_numeric_repr_", "value")


def find_custom_code(cls: type) -> str | None:
    """Describe the code that keeps a record or enum from being plain, or return None if the class is plain."""
    # This comes first, because a metaclass can intercept any other use of the class.
    metaclass = type(cls)
    if module_of(metaclass) not in _STANDARD_MODULES:
        return f"the metaclass {qualname_of(metaclass)}"
    if issubclass(metaclass, EnumType):
        return _find_in_enum(cls)
    if not is_record(cls):
        return "its constructor"
    hooks = _TUPLE_HOOKS if tuple in mro_of(cls) else _RECORD_HOOKS
    return _find_hook(cls, hooks) or _find_in_record(cls)


def has_custom_default(field: Field[Any]) -> bool:
    """Return whether computing, copying or hashing a field's default could run custom code."""
    if field.default is MISSING:
        return has_custom_factory(field)
    default: object = field.default
    if issubclass(type(default), Enum):
        return find_custom_code(type(default)) is not None
    return not has_only_standard_types(default)


def _find_in_enum(cls: type[Enum]) -> str | None:
    hook = _find_hook(cls, _FLAG_HOOKS if issubclass(cls, Flag) else _ENUM_HOOKS)
    if hook is not None:
        return hook
    if not cls.__members__:  # calling an enum that has no members defines a new class
        return "the constructor of an enum without members"
    if not has_only_standard_types([member._value_ for member in cls.__members__.values()]):
        return "the __eq__ of its members' values"
    return None


def _find_in_record(cls: Any) -> str | None:
    if has_migrate(cls):
        return "migrate"
    for field in record_fields(cls):
        if _is_custom_descriptor(inspect.getattr_static(cls, field.name, None)):
            return f"the descriptor of the field {field.name!r}"
        if not field.init and has_custom_default(field):  # the sender's value cannot take its place
            return f"the default of the field {field.name!r}"
    if is_validated(cls):
        if not cls.__pydantic_complete__:
            return "the annotations that pydantic has not evaluated yet"
        codec = PydanticCodec(cls, "")
        if codec.has_validators or not codec.round_trips:
            return "a pydantic validator or initializer"
    return None


def _find_hook(cls: type, hooks: tuple[str, ...]) -> str | None:
    """Return the first of the named methods that `cls` or a base class implements by hand, or None."""
    for base in mro_of(cls):
        if module_of(base) in _STANDARD_MODULES:
            continue
        for hook in hooks:
            method = namespace_of(base).get(hook)
            if method is not None and not _is_standard_method(method):
                return hook
    return None


def _is_standard_method(method: Any) -> bool:
    """Return whether a method is built in, or was supplied by `dataclass`, `namedtuple`, `enum` or pydantic."""
    if issubclass(type(method), (staticmethod, classmethod, MethodType)):
        method = method.__func__
    if type(method) is not FunctionType:
        return type(method) is WrapperDescriptorType
    if method.__code__.co_qualname.startswith("__create_fn__."):
        return True
    # Unlike `__module__`, the globals are not copied by `functools.wraps`.
    scope = method.__globals__
    is_named_tuple_constructor = "_tuple_new" in scope and not scope.get("__builtins__")
    return is_named_tuple_constructor or scope.get("__name__") in _STANDARD_MODULES


def _is_custom_descriptor(attribute: object) -> bool:
    """Return whether a class attribute runs code when the field of the same name is read or written."""
    kind = type(attribute)
    if kind is MemberDescriptorType or qualname_of(kind) == "_tuplegetter":  # a slot, or a named tuple's field
        return False
    return any("__get__" in namespace_of(base) or "__set__" in namespace_of(base) for base in mro_of(kind))
