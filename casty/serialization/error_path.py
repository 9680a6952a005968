"""Locate the part of a value that cannot be encoded, so errors can name it: `Order.items[3].price`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from casty.base._protocol import DEPTH_MAX
from casty.base.text import shown, text_of

_PATH_SHOWN_MAX = 120
"""Maximum length of a path in an error message, in characters. Cyclic values have endless paths."""


class Parts(NamedTuple):
    """The children of a container or record, as they are encoded."""

    levels: int
    """How many levels of nesting the value adds."""
    parts: Iterable[tuple[str, object]]
    """Pairs of a path segment, such as `.price` or `[3]`, and the child it leads to."""


def locate_error(
    value: object, parts_of: Callable[[object], Parts | None], encode: Callable[[object], object]
) -> str | None:
    """Return "path: reason" for the innermost part of `value` that cannot be encoded, or None.

    `parts_of` returns a value's children, or None for a leaf. The reason comes from the exception that
    `parts_of` or `encode` raises.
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
            fault = search(part, path + step, depth + found.levels)
            if fault:
                return fault
        try:
            encode(value)  # every part can be encoded, but perhaps not the whole
        except Exception as error:
            return _format_error(path, _reason(error))
        return None

    root = type(value).__name__
    fault = search(value, root, 0)
    if fault is None:
        return None
    return fault.removeprefix(f"{root}: ")


def _reason(error: Exception) -> str:
    if isinstance(error, UnicodeEncodeError):
        text = shown(error.object)
        return f"the str {text} cannot be sent as UTF-8: it has an unpaired surrogate at {error.start}"
    return text_of(error)


def _format_error(path: str, text: str) -> str:
    if len(path) > _PATH_SHOWN_MAX:
        path = f"{path[:_PATH_SHOWN_MAX]}…"
    return f"{path}: {text}"
