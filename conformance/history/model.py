"""The sequential model of one `$kv` key, against which histories are checked (spec/launch.md)."""

import math
from typing import Any, NamedTuple, TypeGuard

from conformance.history.operation import Operation, Scalar


class State(NamedTuple):
    """The value of one key. `kind` is its type name, which distinguishes True, 1 and 1.0."""

    kind: str
    value: Scalar


ABSENT = State("absent", None)


class Impossible:
    """The result of an operation that is invalid in the current state, such as incrementing a string."""


IMPOSSIBLE = Impossible()

READS = ("get",)


def state_of(value: Scalar) -> State:
    return State(type(value).__name__, math.nan if value != value else value)


def same(a: object, b: object) -> bool:
    """Return whether two values have the same type and value, treating NaN as equal to itself."""
    return type(a) is type(b) and (a == b or (a != a and b != b))


def step(state: State, op: str, argument: Any) -> tuple[State, Scalar | Impossible]:
    """Apply an operation to the state of a key, and return the new state and the operation's result."""
    match op:
        case "get":
            return state, state.value
        case "put":
            return state_of(argument), None
        case "cas":
            expect, value = argument
            if not _expected(state.value, expect):
                return state, False
            return state_of(value), True
        case "incr":
            return _incremented(state, argument)
        case "append":
            if not isinstance(argument, str) or not isinstance(state.value, str | None):
                return state, IMPOSSIBLE
            text = f"{state.value or ''}{argument}"
            return State("str", text), len(text)
        case "delete":
            return ABSENT, state != ABSENT
        case _:
            msg = f"op must be one of put, get, cas, incr, append, delete, not {op!r}"
            raise ValueError(msg)


def _expected(present: Scalar, expect: Scalar) -> bool:
    """Return whether a `cas` that expects `expect` matches the value `present`. NaN matches nothing."""
    return type(present) is type(expect) and present == expect


def _incremented(state: State, by: Any) -> tuple[State, Scalar | Impossible]:
    before = 0 if state.value is None else state.value
    if not (_is_number(before) and _is_number(by)):
        return state, IMPOSSIBLE
    try:
        after = before + by
    except OverflowError:  # the integer is too large for a float
        return state, IMPOSSIBLE
    if isinstance(after, int) and not -(1 << 63) <= after < 1 << 64:
        return state, IMPOSSIBLE
    return state_of(after), after


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, int | float) and not isinstance(value, bool)


def is_pure(operation: Operation) -> bool:
    """Return whether an operation certainly left its key unchanged: a `get`, or a `cas` that returned false."""
    return operation.op in READS or (
        operation.op == "cas" and operation.outcome == "ok" and not operation.value
    )
