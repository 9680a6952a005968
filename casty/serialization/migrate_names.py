"""Find the field names that a class's `migrate` may use, without running it."""

import dis
import inspect
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, LazyImportType, MemberDescriptorType, ModuleType
from typing import Any, Final, cast

_LIBRARIES: Final = sys.stdlib_module_names | {"casty", "pydantic"}
"""The packages whose code is not searched. Their strings would match common field names by chance."""

_WRAPPED: Final = "__func__", "__self__", "__wrapped__", "__call__", "func", "args", "keywords", "_value_"
"""The attributes in which methods, decorators, partial functions and enum members keep what they stand for."""


def named_by_migrate(cls: object, fields: Collection[str]) -> set[str]:
    """Return the `fields` whose names occur in `migrate`, or in a function or constant that it can reach.

    That is all of them if it imports the application's code as it runs, because that code cannot be searched.
    """
    migrate = inspect.getattr_static(cls, "migrate", None)
    if migrate is None:
        return set()
    attributes = set[str](_WRAPPED)
    reached: dict[int, Any] = {}
    new: list[Any] = [migrate, cls]
    while new:
        known_count = len(attributes)
        for value in new:
            reached[id(value)] = value
            if type(value) is LazyImportType or (type(value) is CodeType and _imports_application(value)):
                return set(fields)
            if type(value) is CodeType:
                attributes.update(value.co_names)
        # A new name may be an attribute of an object that was reached earlier. Searching those in every round
        # would never end, because some attributes, such as `timedelta.days`, are a new object at each read.
        searched = reached.values() if len(attributes) > known_count else new
        new = [part for value in searched for part in _parts(value, attributes) if id(part) not in reached]
    return {each for each in reached.values() if issubclass(type(each), str) and each in fields}


def _parts(value: Any, attributes: set[str]) -> Iterator[object]:
    """Yield the objects that code can get from `value`, if it uses only these attributes and global names."""
    kind = type(cast("object", value))
    if kind is CodeType:
        yield from value.co_consts
    elif issubclass(kind, dict | frozendict):
        yield from (*value, *value.values())
    elif issubclass(kind, tuple | list | set | frozenset):
        yield from value
    elif kind is FunctionType and not _is_library(value.__module__):
        yield from (value.__code__, value.__defaults__, value.__kwdefaults__)
        yield from (value.__globals__.get(name) for name in attributes)
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # the variable has not been assigned
                yield cell.cell_contents
    elif not (kind is ModuleType and _is_library(value.__name__)):
        for name in attributes:
            found = inspect.getattr_static(value, name, None)
            is_slot = type(found) is MemberDescriptorType and not issubclass(kind, type)
            yield getattr(value, name, None) if is_slot else found


def _imports_application(code: CodeType) -> bool:
    return any(it.opname == "IMPORT_NAME" and not _is_library(it.argval) for it in dis.get_instructions(code))


def _is_library(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES
