"""Decides which fields a class's `migrate` may set, without running it.

Following it into helpers and constants would mean searching the application's data, and would still miss some.
So a `migrate` that depends on anything but its own literals and the standard library may set every field.
"""

import dis
import sys
from collections.abc import Collection, Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from casty.serialization.constructors import strings_in

_OPAQUE: Final = frozenset({"IMPORT_NAME", "FORMAT_SIMPLE", "FORMAT_WITH_SPEC"})
"""The bytecode instructions of imports and f-strings, with which `migrate` could hide a field's name."""


def named_by_migrate(cls: object, fields: Collection[str]) -> Collection[str]:
    """Return those of the `fields` that the class's `migrate` may set."""
    migrate = getattr(cls, "migrate", None)
    if migrate is None:
        return ()
    is_bound = type(migrate) is MethodType
    function = migrate.__func__ if is_bound else migrate
    if type(function) is not FunctionType or not _is_self_contained(function, is_bound=is_bound):
        return fields
    return set(strings_in(function.__code__)).intersection(fields)


def _is_self_contained(function: FunctionType, *, is_bound: bool) -> bool:
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:  # `super()` needs a closure
        return False
    code = function.__code__
    for instruction in _instructions(code):
        if instruction.opname in _OPAQUE:
            return False
        name: Any = instruction.argval
        if instruction.opname == "LOAD_GLOBAL" and not _is_standard(function.__globals__.get(name, object)):
            return False
        # One instruction can load two variables.
        is_variable = instruction.opcode in dis.haslocal or instruction.opcode in dis.hasfree
        if is_bound and is_variable and code.co_varnames[0] in ([name] if type(name) is str else name):
            return False
    return True


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _instructions(constant)


def _is_standard(value: object) -> bool:
    """Return whether a value is a module, class or function of the standard library."""
    kind = type(value)  # `isinstance` would run a lazy import
    if not issubclass(kind, ModuleType | type | FunctionType | BuiltinFunctionType):
        return False
    module = getattr(value, "__name__" if kind is ModuleType else "__module__", None)
    return str(module).partition(".")[0] in sys.stdlib_module_names
