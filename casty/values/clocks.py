"""`reads_clock` finds code whose result may differ each time, although two calls in a row give the same."""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any, Final

from casty.values.records import is_record, record_fields

_OF_TIME: Final = frozenset({"time", "time_ns", "monotonic", "localtime", "gmtime", "ctime", "strftime"})
_WITH_TIME: Final = {"localtime": 1, "gmtime": 1, "ctime": 1, "strftime": 2}
"""With so many arguments, these functions get a time and read no clock."""
_OF_DATETIME: Final = frozenset({"now", "utcnow", "today"})


@functools.lru_cache(1024)
def _reads_clock(code: object) -> bool:
    seen: dict[int, object] = {}
    todo: list[Any] = [code]
    while todo:
        if id(thing := todo.pop()) in seen:
            continue
        seen[id(thing)] = thing
        if _is_clock(thing):
            return True
        todo += _used_by(thing)
    return False


def reads_clock(code: object) -> bool:
    """Whether this callable, or one that it names, uses a clock or `random`. It runs no code."""
    is_hashable = getattr(type(code), "__hash__", None) is not None
    return _reads_clock(code) if is_hashable else _reads_clock.__wrapped__(code)


def _is_clock(thing: Any) -> bool:
    if type(thing) in (BuiltinFunctionType, MethodType) and type(thing.__self__).__module__ == "random":
        return True
    if type(thing) is BuiltinFunctionType and thing.__module__ == "time":
        return thing.__name__ in _OF_TIME
    is_builtin = type(thing) in (BuiltinFunctionType, type(vars(dict)["fromkeys"]))
    return is_builtin and thing.__name__ in _OF_DATETIME


def _used_by(thing: Any) -> Iterator[object]:
    kind: type = type(thing)  # pyright: ignore[reportUnknownVariableType]
    if kind is functools.partial:
        yield thing.func
    elif kind in (MethodType, staticmethod, classmethod):
        yield thing.__func__
    elif kind is FunctionType and str(thing.__module__).partition(".")[0] not in sys.stdlib_module_names:
        yield from _named_in(thing)
    elif issubclass(kind, type) and is_record(thing):
        yield from (field.default_factory for field in record_fields(thing))


def _named_in(function: FunctionType) -> list[object]:
    """The globals, variables and modules that it uses, and their attributes with names that it has.

    A class does not count if the function only takes attributes of it, because it creates no instance then.
    """
    codes = [function.__code__]
    for code in codes:  # the loop appends to it
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    steps = [step for code in codes for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    names = {step.argval for step in steps if step.opname in ("LOAD_ATTR", "IMPORT_FROM")}
    found: list[object] = [*(function.__defaults__ or ())]
    places = {"LOAD_GLOBAL": function.__globals__, "IMPORT_NAME": sys.modules}
    owners: list[object] = []
    for step, following in pairwise(steps):
        if step.opname in places:
            thing = places[step.opname].get(step.argval)
            is_owner = following.opname == "LOAD_ATTR" and issubclass(type(thing), type)
            (owners if is_owner else found).append(thing)
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it has no value yet
            found.append(cell.cell_contents)
    for _ in range(2):  # as in `datetime.date.today`
        found += [
            inspect.getattr_static(owner, name, None)
            for owner in (*found, *owners)
            if owner is not None
            for name in names
        ]
    pure = {id(getattr(sys.modules["time"], name)) for name in _WITH_TIME if _always_gets_time(name, steps)}
    return [thing for thing in found if id(thing) not in pure]


def _always_gets_time(name: str, steps: list[dis.Instruction]) -> bool:
    """Whether the code calls this function of `time`, and only with a time."""
    counts: list[int] = []
    for at, step in enumerate(steps):
        if step.argval == name and step.opname in ("LOAD_ATTR", "LOAD_GLOBAL"):
            calls = (each for each in steps[at:] if each.opname == "CALL" and _start(each) == _start(step))
            counts.append(next((call.argval for call in calls), 0))
    return min(counts, default=0) >= _WITH_TIME[name]


def _start(step: dis.Instruction) -> object:
    """Its place in the source. A call starts where its function does."""
    return step.positions and (step.positions.lineno, step.positions.col_offset)
