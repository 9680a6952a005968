"""Formats values and exceptions for error texts: short, escaped, and without raising. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

SHOWN_MAX: Final = 100
"""How many characters or bytes of a str or bytes value are shown."""

CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""The control characters. No name has one (spec MSG-11)."""


def clipped(text: str) -> str:
    """The first characters of a text of any length."""
    return text if len(text) <= 2 * SHOWN_MAX else f"{text[: 2 * SHOWN_MAX]}…"


def text_of(thing: object, form: Callable[[object], str] = str) -> str:
    """The `str` (or `form`) of any object. If that raises, a text that says so."""
    try:
        # Converts subclasses of str, whose methods may do anything, to a plain str.
        return str.__str__(form(thing))
    except BaseException as error:
        return f"{type(thing).__name__}, whose text cannot be made ({type(error).__name__})"


def packable(text: str) -> str:
    """The text with halves of surrogate pairs escaped, so that it can be encoded as UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def printable(text: str) -> str:
    """The text on one line, with escapes for the characters that a terminal would not show."""
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def shown(value: object) -> str:
    """The value as JSON names it; for a large value only its kind and size."""
    content: Any = value
    match value:
        case None:
            return "nil"
        case bool():
            return "true" if value else "false"
        case int():
            return str(value) if value.bit_length() <= 64 else "a large integer"
        case float():
            return repr(value)
        case str() | bytes():
            return repr(content[:SHOWN_MAX]) + ("…" if len(content) > SHOWN_MAX else "")
        case list() | tuple():
            return f"an array of {len(content)}"
        case dict():
            return f"a map of {len(content)}"
        case _:
            return f"a {type(content).__name__}"


def in_units(size: int) -> str:
    """A number of bytes for people, for example "1.5 GiB"."""
    power = min(max(size.bit_length() - 1, 10) // 10, 4)
    return f"{size / 1024**power:,.1f} {' KMGT'[power]}iB"
