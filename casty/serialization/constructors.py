"""Find out which of the application's code runs when a record is created or read, and what it sets. Pure."""

import dis
import inspect
from abc import ABCMeta
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, MemberDescriptorType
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
        and not any(is_computed(cls, key) for key in keys)
    )


def assigned_by_constructor(cls: type) -> set[str]:
    """Return the attribute names that the hand-written `__init__` or `__post_init__` of a class may assign."""
    names: set[str] = set()
    for base in cls.__mro__:
        for hook in ("__init__", "__post_init__"):
            method = vars(base).get(hook)
            if type(method) is not FunctionType or has_generated(base, hook):
                continue
            code = method.__code__
            names.update(each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
            if not {"setattr", "__setattr__"}.isdisjoint(code.co_names):
                names.update(strings_in(code))
    return names


def strings_in(constant: Any) -> Iterator[str]:
    """Yield the string literals and keyword names in a function's code."""
    if type(constant) is str:
        yield constant
    elif type(constant) in (CodeType, tuple, frozenset):
        for each in getattr(constant, "co_consts", constant):
            yield from strings_in(each)


def _parameters(method: FunctionType) -> frozenset[str]:
    """Return a method's parameter names, excluding `self`."""
    code = method.__code__
    return frozenset(code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount])


def is_computed(cls: type, key: str) -> bool:
    found: object = inspect.getattr_static(cls, key, None)
    kind = type(found)
    return hasattr(kind, "__get__") and kind is not MemberDescriptorType
