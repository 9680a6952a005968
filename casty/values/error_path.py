"""Finds the part of a value that cannot be encoded, for errors such as `Order.items[3].price: cannot send
…`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from casty.base._protocol import DEPTH_MAX
from casty.base.text import shown, text_of

_PATH_SHOWN_MAX = 120
"""How many characters of a path are shown. In a cyclic value, a path has no end."""


class Parts(NamedTuple):
    """The parts of a value on the wire."""

    levels: int
    """How many levels of nesting the value adds."""
    parts: Iterable[tuple[str, object]]
    """Each part with its step of the path: `.price`, `[3]`."""


def locate_error(
    value: object, parts_of: Callable[[object], Parts | None], encode: Callable[[object], object]
) -> str | None:
    """The path to the innermost part that cannot be encoded, with the reason; None if every part can.

    `parts_of` returns the parts of a value, or None if it has none. `parts_of` or `encode` raises the reason.
    """

    def search(value: object, path: str, depth: int) -> str | None:
        try:
            found = parts_of(value)
            if found is None:
                encode(value)
                return None
        except Exception as error:
            return _format_error(path, _reason(error))
        if depth + found.levels > DEPTH_MAX:
            return _format_error(path, f"nested deeper than {DEPTH_MAX} levels; perhaps it contains itself")
        for step, part in found.parts:
            if fault := search(part, path + step, depth + found.levels):
                return fault
        try:
            encode(value)  # every part can be encoded, but perhaps not the whole
        except Exception as error:
            return _format_error(path, _reason(error))
        return None

    root = type(value).__name__
    fault = search(value, root, 0)
    return fault.removeprefix(f"{root}: ") if fault is not None else None


def _reason(error: Exception) -> str:
    if isinstance(error, UnicodeEncodeError):
        text = shown(error.object)
        return f"the str {text} cannot be sent as UTF-8: it has half a surrogate pair at {error.start}"
    return text_of(error)


def _format_error(path: str, text: str) -> str:
    shown = path if len(path) <= _PATH_SHOWN_MAX else f"{path[:_PATH_SHOWN_MAX]}…"
    return f"{shown}: {text}"
