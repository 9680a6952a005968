"""Find out whether creating a record, or reading its fields, runs any of the application's code. Pure."""

from __future__ import annotations

import inspect
from abc import ABCMeta
from collections.abc import Iterable
from types import FunctionType, MemberDescriptorType
from typing import Any

from casty.serialization.keys import has_generated


def only_assigns_fields(cls: Any, keys: frozenset[str]) -> bool:
    """Return whether a dataclass runs no user code when it is constructed or its fields are accessed."""
    return (
        type(cls) in (type, ABCMeta)
        and has_generated(cls, "__init__")
        and _parameters(cls.__init__) == keys  # `__init__` may be inherited
        and getattr(cls, "__post_init__", None) is None
        and (cls.__setattr__ is object.__setattr__ or has_generated(cls, "__setattr__"))
        and has_plain_attributes(cls, keys)
    )


def has_plain_attributes(cls: Any, keys: Iterable[str]) -> bool:
    """Return whether allocating an instance and reading the attributes in `keys` runs no user code."""
    return (
        cls.__new__ is object.__new__
        and cls.__getattribute__ is object.__getattribute__
        and not any(_is_computed(cls, key) for key in keys)
    )


def _parameters(method: FunctionType) -> frozenset[str]:
    """Return a method's parameter names, excluding `self`."""
    code = method.__code__
    return frozenset(code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount])


def _is_computed(cls: type, key: str) -> bool:
    found: object = inspect.getattr_static(cls, key, None)
    kind = type(found)
    return hasattr(kind, "__get__") and kind is not MemberDescriptorType
