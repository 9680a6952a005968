"""Checks of arguments: times, counts, flags, texts and callables. Errors name the argument and its value.
Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast, overload

SECONDS_MAX = 1e9
"""About thirty years. A longer time is a mistake, or the caller means None: no limit."""


def checked_seconds(name: str, value: float, *, least: float = 0.0, most: float = SECONDS_MAX) -> float:
    """The value as a float, if it is a number of seconds from `least` to `most`, both included.

    Raises TypeError for a value that is not an int or a float, and ValueError for NaN, infinity and a value out
    of range. The caller's fault.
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
    """The timeout in seconds, 0 or more; None means no limit. Raises what `checked_seconds` raises."""
    if value is None:
        return None
    try:
        return checked_seconds(name, value)
    except (TypeError, ValueError) as error:
        msg = f"{error}; None waits without a limit"
        raise type(error)(msg) from None


def checked_count(name: str, value: int, *, least: int | None, most: int | None = None, unit: str = "") -> int:
    """The value, if it is an int from `least` to `most`; None means no limit on that side.

    Raises TypeError for anything but an int (True and 2.0 are refused, too), and ValueError for a value out of
    range.
    """
    given = cast("object", value)
    if isinstance(given, bool) or not isinstance(given, int):
        msg = f"{name} must be a whole number, not {shown_value(given)}"
        raise TypeError(msg)
    if least is not None and (given < least or (most is not None and given > most)):
        bounds = (
            f"at least {shown_value(least)}" if most is None else f"{shown_value(least)} to {shown_value(most)}"
        )
        msg = f"{name} must be {bounds}{unit}, not {shown_value(given)}"
        raise ValueError(msg)
    return given


def checked_flag(name: str, value: bool) -> bool:
    """The value, if it is a bool. Raises TypeError for others, because the str "no" would count as true."""
    given = cast("object", value)
    if not isinstance(given, bool):
        msg = f"{name} must be True or False, not {shown_value(given)}"
        raise TypeError(msg)
    return given


def checked_text(name: str, value: str) -> str:
    """The value, if it is a str. Raises TypeError for anything else."""
    given = cast("object", value)
    if not isinstance(given, str):
        msg = f"{name} must be a str, not {shown_value(given)}"
        raise TypeError(msg)
    return given


def checked_texts(name: str, values: Iterable[str], what: str) -> tuple[str, ...]:
    """The strs of a collection as a tuple; `what` names them in the error text.

    Raises TypeError for anything else. A single str is refused, too, because it is a collection of letters.
    """
    given = cast("object", values)
    if isinstance(given, (str, bytes)) or not isinstance(given, Iterable):
        msg = f"{name} must be a collection of {what}, not {shown_value(given)}"
        raise TypeError(msg)
    return tuple(checked_text(f"each of {name}", each) for each in cast("Iterable[str]", given))


def checked_callable(name: str, value: object) -> None:
    """Raises TypeError unless the value can be called."""
    if not callable(value):
        msg = f"{name} must be a function or another callable, not {shown_value(value)}"
        raise TypeError(msg)


def shown_value(value: object) -> str:
    """The value for an error text, shortened. Never raises, even if the value has no usable `repr`."""
    if not isinstance(value, int) or isinstance(value, bool):
        try:
            return f"{value!r:.80}"
        except Exception:
            return f"a {type(value).__name__}"
    if abs(value) > 10**30:
        return f"a number of {value.bit_length():,} bits"
    return f"{value:,}" if abs(value) >= 100_000 else str(value)
