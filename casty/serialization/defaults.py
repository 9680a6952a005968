"""Decide which defaults are *constant*, so that every read on every node fills in the same value. Pure.

A default is constant if it is a value, or if its factory is one of these:

- a built-in collection or scalar type, such as `list`;
- a function that only builds a literal, such as `lambda: ["en"]`;
- a record class that runs no code of its own, and whose fields all have constant defaults.

Calling a factory twice would prove nothing, because `date.today` also gives the same result both times.
"""

import typing
from collections import Counter, deque
from dataclasses import MISSING, Field
from types import CodeType, FunctionType
from typing import Any, Final

from casty.serialization.constructors import only_assigns_fields
from casty.serialization.records import is_model, is_named_tuple, is_record, record_fields

_COLLECTIONS: Final = (list, tuple, dict, frozendict, set, frozenset, deque)
BUILTINS: Final = (str, bytes, bytearray, int, float, complex, *_COLLECTIONS)
_BUILT_IN_FACTORIES: Final = frozenset({*BUILTINS, bool, Counter})


def constant_defaults(cls: Any) -> dict[str, object]:
    """Return the constant defaults of a record class by field name. A stored value may lack these fields."""
    return {
        field.name: field.default if field.default_factory is MISSING else field.default_factory()
        for field in record_fields(cls)
        if field.init and has_default(field) and not has_varying_default(field)
    }


def has_default(field: Field[Any]) -> bool:
    return field.default is not MISSING or field.default_factory is not MISSING


def has_custom_factory(field: Field[Any]) -> bool:
    """Return whether the field has a default factory other than a built-in type."""
    factory = typing.get_origin(field.default_factory) or field.default_factory
    return factory is not MISSING and factory not in _BUILT_IN_FACTORIES


def has_varying_default(field: Field[Any], enclosing: tuple[object, ...] = ()) -> bool:
    """Return whether the field's default may differ between nodes or over time.

    `enclosing` has the classes whose defaults are being inspected, because a class may be its own factory.
    """
    if not has_custom_factory(field):
        return False
    factory: Any = typing.get_origin(field.default_factory) or field.default_factory
    if type(factory) is FunctionType:
        return not _builds_a_literal(factory.__code__)
    if not isinstance(factory, type) or factory in enclosing or not _is_record_without_code(factory):
        return True
    fields = record_fields(factory)
    return any(not has_default(each) or has_varying_default(each, (*enclosing, factory)) for each in fields)


def _builds_a_literal(code: CodeType) -> bool:
    """Return whether code uses no argument, global, attribute or variable of an enclosing function."""
    has_inputs = code.co_names or code.co_freevars or code.co_argcount or code.co_kwonlyargcount
    return not has_inputs and not any(type(constant) is CodeType for constant in code.co_consts)


def _is_record_without_code(cls: Any) -> bool:
    """Return whether `cls` is a record class that, if called without arguments, only assigns its defaults."""
    if not is_record(cls) or hasattr(cls, "__del__"):
        return False
    if is_named_tuple(cls):
        return "_fields" in vars(cls)  # a subclass may have its own constructor
    if not is_model(cls):
        return only_assigns_fields(cls, frozenset(field.name for field in record_fields(cls)))
    has_hook = (
        cls.__pydantic_post_init__
        or cls.__pydantic_custom_init__
        or cls.__pydantic_decorators__.model_validators
        or cls.model_config.get("validate_default")
        or any(field.validate_default for field in cls.__pydantic_fields__.values())
    )
    return cls.__pydantic_complete__ and not has_hook
