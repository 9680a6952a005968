"""Decides which fields a class's `migrate` may set, without running it.

Following it into helpers and constants would mean searching the application's data, and would still miss some.
So a `migrate` may set every field if it uses the application's other code or data, or if it could build a name.
"""

import dis
import sys
from collections.abc import Collection, Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any, Final

from casty.serialization.constructors import strings_in

_OPAQUE: Final = frozenset({"IMPORT_NAME", "FORMAT_SIMPLE", "FORMAT_WITH_SPEC", "BINARY_SLICE", "BUILD_SLICE"})
"""The bytecode instructions of imports, f-strings and slices. With one of them, a class's `migrate` could set a
field whose name is not among its string literals."""


def named_by_migrate(cls: object, fields: Collection[str]) -> Collection[str]:
    """Return those of the `fields` that the class's `migrate` may set."""
    migrate = getattr(cls, "migrate", None)
    if migrate is None:
        return ()
    is_bound = type(migrate) is MethodType
    function = migrate.__func__ if is_bound else migrate
    if type(function) is not FunctionType or not _is_self_contained(function, is_bound=is_bound):
        return fields
    literals = set(strings_in(function.__code__))
    return literals.union(*literals).intersection(fields)  # a loop over "xyz" names three fields


def _is_self_contained(function: FunctionType, *, is_bound: bool) -> bool:
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:  # `super()` needs a closure
        return False
    code = function.__code__
    for instruction in _instructions(code):
        if _could_build_a_name(instruction):
            return False
        name: Any = instruction.argval
        if instruction.opname == "LOAD_GLOBAL" and not _is_standard(function.__globals__.get(name, object)):
            return False
        # One instruction can load two variables.
        is_variable = instruction.opcode in dis.haslocal or instruction.opcode in dis.hasfree
        if is_bound and is_variable and code.co_varnames[0] in ([name] if type(name) is str else name):
            return False
    return True


def _could_build_a_name(instruction: dis.Instruction) -> bool:
    match instruction.opname:
        case "LOAD_ATTR":
            return instruction.argval not in vars(dict)
        case "BINARY_OP":
            return instruction.argrepr in ("+", "+=", "%", "%=")
        case _:
            return instruction.opname in _OPAQUE or type(instruction.argval) is slice


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _instructions(constant)


def _is_standard(value: object) -> bool:
    """Return whether a value is a standard class such as `Decimal`, or a built-in function such as `len`."""
    kind = type(value)  # `isinstance` would run a lazy import
    if not issubclass(kind, type | BuiltinFunctionType):
        return False
    return str(getattr(value, "__module__", None)).partition(".")[0] in sys.stdlib_module_names
