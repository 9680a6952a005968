"""Argument validation, with errors that name the argument and its value. Pure."""

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import fields, is_dataclass
from difflib import get_close_matches
from typing import Any, cast, overload

from casty.base.annotations import signature_of

SECONDS_MAX = 1e9
"""Longest accepted duration, about thirty years. Callers who want no limit should pass None."""

_SHOWN_LENGTH_MAX = 80

# The largest value that `shown_value` passes to `repr`, which cannot be interrupted, and which copies the
# text of the innermost value once for each level of nesting.
_REPR_BYTES_MAX = 16_384
_REPR_DEPTH_MAX = 8


def check_keywords(function: str, given: Iterable[str], known: Collection[str]) -> None:
    """Raise TypeError for an unknown keyword argument, and suggest a similar one.

    Call this before forwarding `**options`, or Python's own error names a function that the user never called.
    """
    for name in given:
        if name in known:
            continue
        message = f"{function}() got an unexpected keyword argument {name!r}"
        if similar := get_close_matches(name, known, n=1):
            raise TypeError(f"{message}; did you mean {similar[0]!r}?")
        raise TypeError(f"{message}; its options are {', '.join(sorted(known))}")


def checked_seconds(name: str, value: float, *, least: float = 0.0, most: float = SECONDS_MAX) -> float:
    """Validate a duration between `least` and `most` seconds inclusive, and return it as a float.

    Raises TypeError if it is not an int or a float, and ValueError if it is out of range or NaN.
    """
    given = cast("object", value)  # untyped callers may pass anything
    if isinstance(given, bool) or not isinstance(given, (int, float)):
        msg = f"{name} must be a number of seconds, not {shown_value(given)}"
        raise TypeError(msg)
    if not least <= given <= most:  # also true for NaN
        msg = f"{name} must be {least:g} to {most:g} seconds, not {shown_value(given)}"
        raise ValueError(msg)
    return float(given)


@overload
def checked_timeout(value: float, name: str = "timeout") -> float: ...
@overload
def checked_timeout(value: float | None, name: str = "timeout") -> float | None: ...
def checked_timeout(value: float | None, name: str = "timeout") -> float | None:
    """Validate and return a timeout: a non-negative number of seconds, or None for no limit."""
    if value is None:
        return None
    try:
        return checked_seconds(name, value)
    except (TypeError, ValueError) as error:
        msg = f"{error}; pass None to wait indefinitely"
        raise type(error)(msg) from None


def checked_count(name: str, value: int, *, least: int | None, most: int | None = None, unit: str = "") -> int:
    """Validate and return an integer between `least` and `most` inclusive. A bound of None is ignored.

    Raises TypeError for any other type, including bool and float, and ValueError if it is out of range.
    """
    given = cast("object", value)
    if isinstance(given, bool) or not isinstance(given, int):
        msg = f"{name} must be a whole number, not {shown_value(given)}"
        raise TypeError(msg)
    if least is not None and (given < least or (most is not None and given > most)):
        if most is None:
            bounds = f"at least {shown_value(least)}"
        else:
            bounds = f"{shown_value(least)} to {shown_value(most)}"
        msg = f"{name} must be {bounds}{unit}, not {shown_value(given)}"
        raise ValueError(msg)
    return given


def checked_flag(name: str, value: bool) -> bool:
    """Return `value` if it is a bool, and raise TypeError otherwise.

    Other types are not converted, because a string such as "no" would count as true.
    """
    given = cast("object", value)
    if not isinstance(given, bool):
        msg = f"{name} must be True or False, not {shown_value(given)}"
        raise TypeError(msg)
    return given


def checked_text(name: str, value: str) -> str:
    """Return `value`, or raise TypeError if it is not a string."""
    given = cast("object", value)
    if not isinstance(given, str):
        msg = f"{name} must be a str, not {shown_value(given)}"
        raise TypeError(msg)
    return given


def checked_texts(name: str, values: Iterable[str], what: str) -> tuple[str, ...]:
    """Return a collection of strings as a tuple, or raise TypeError.

    `what` describes the items in the error message. A bare string is rejected, because it would be split
    into characters.
    """
    given = cast("object", values)
    if isinstance(given, (str, bytes)) or not isinstance(given, Iterable):
        msg = f"{name} must be a collection of {what}, not {shown_value(given)}"
        raise TypeError(msg)
    return tuple(checked_text(f"each of {name}", each) for each in cast("Iterable[str]", given))


def checked_callable(name: str, value: object) -> None:
    """Raise TypeError if `value` is not callable."""
    if not callable(value):
        msg = f"{name} must be a function or another callable, not {shown_value(value)}"
        raise TypeError(msg)


def check_parameters(name: str, function: Callable[..., object], *arguments: str) -> None:
    """Raise TypeError if `function` cannot be called with the positional arguments that `arguments` names."""
    checked_callable(name, function)
    try:
        # A decorator may supply some of the arguments, so only the outermost signature counts.
        signature = signature_of(function, follow_wrapped=False)
    except TypeError, ValueError:  # some functions written in C have no signature
        return
    try:
        signature.bind(*arguments)
    except TypeError as error:
        shown = getattr(function, "__qualname__", None) or shown_value(function)
        raise TypeError(
            f"{name} must take the arguments ({', '.join(arguments)}), but {shown} does not: {error}"
        ) from None


def shown_value(value: object) -> str:
    """Return a short representation of `value` for an error message, even if it is huge or `repr` raises."""
    if not isinstance(value, int) or isinstance(value, bool):
        try:
            if type(value) is str or type(value) is bytes:
                value = value[:_SHOWN_LENGTH_MAX]
            if _is_too_large_for_repr(value):
                return f"a large {type(value).__name__}"
            return repr(value)[:_SHOWN_LENGTH_MAX]
        except Exception:
            return f"a {type(value).__name__}"
    if abs(value) > 10**30:
        return f"a number of {value.bit_length():,} bits"
    return f"{value:,}" if abs(value) >= 100_000 else str(value)


def _is_too_large_for_repr(value: object) -> bool:
    """Return whether a value is too large or too deeply nested to show, without visiting all of it."""
    size = 0
    pending = [(value, 0)]
    while pending:
        part, depth = pending.pop()
        size += sys.getsizeof(part)
        if size > _REPR_BYTES_MAX or depth > _REPR_DEPTH_MAX:
            return True
        pending.extend((child, depth + 1) for child in _children_of(part))
    return False


def _children_of(value: Any) -> Iterable[object]:
    """Return the values that the `repr` of a collection, a record or an exception includes."""
    kind: Any = type(cast("object", value))
    if issubclass(kind, (dict, frozendict)):
        return [*value.keys(), *value.values()]
    if issubclass(kind, (list, tuple, set, frozenset, deque)):
        return cast("Iterable[object]", value)
    if issubclass(kind, BaseException):
        return [value.args, value.__dict__]
    if is_dataclass(kind):
        return [getattr(value, field.name, None) for field in fields(kind) if field.repr]
    if hasattr(kind, "__pydantic_fields_set__"):
        return [value.__dict__, value.__pydantic_extra__]
    return ()
