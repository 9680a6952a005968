"""Formats untrusted values for error messages, truncating and escaping them. Pure."""

import re
from collections.abc import Callable
from typing import Any, Final

SHOWN_MAX: Final = 100
"""Maximum length of a str or bytes value quoted in an error message."""

CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""Matches control characters, which are not allowed in names (spec MSG-11)."""

_ESCAPE: Final = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U00(?:0[0-9a-f]|10)[0-9a-f]{4})")


def clipped(text: str) -> str:
    """Truncate a long string, marking the cut with an ellipsis."""
    if len(text) <= 2 * SHOWN_MAX:
        return text
    return f"{text[: 2 * SHOWN_MAX]}…"


def truncate_utf8(text: str, size: int) -> str:
    """Return `text` as valid UTF-8 of at most `size` bytes, marking a cut with an ellipsis."""
    data = text[: size + 1].encode(errors="backslashreplace")
    if len(data) <= size:
        return data.decode()
    return data[: size - len("…".encode())].decode(errors="ignore") + "…"


def text_of(thing: object, form: Callable[[object], str] = str) -> str:
    """Return the string `form(thing)`, or a placeholder if the conversion raises an exception."""
    try:
        # Converts subclasses of str, whose methods may do anything, to a plain str.
        return str.__str__(form(thing))
    except BaseException as error:
        return f"{type(thing).__name__}, which cannot be converted to a string ({type(error).__name__})"


def packable(text: str) -> str:
    """Escape lone surrogates, so that the string can be encoded as UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def printable(text: str) -> str:
    """Escape newlines and other unprintable characters."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def escape_name(name: str) -> str:
    """Like `printable`, for an actor's address or a lease's name that a user may paste into a command.

    A backslash that `unescape_name` would take for an escape is escaped too. Otherwise two actors could be
    listed alike, and a command could delete the wrong one.
    """

    def protect(found: re.Match[str]) -> str:
        return found[0] if _unescaped(found) == found[0] else f"\\x5c{found[1]}"

    return printable(_ESCAPE.sub(protect, name))


def unescape_name(text: str) -> str:
    """Return the name that `escape_name` shows as `text`. All other backslashes stand for themselves."""
    return _ESCAPE.sub(_unescaped, text)


def _unescaped(escape: re.Match[str]) -> str:
    character = chr(int(escape[1][1:], 16))
    if escape[0] == "\\x5c":
        return character
    # No name has a control character or a surrogate, so text that looks like one is meant literally.
    is_in_names = not CONTROL.match(character) and packable(character) == character
    return character if is_in_names and printable(character) == escape[0] else escape[0]


def shown(value: object) -> str:
    """Describe a decoded wire value in language-neutral terms, giving only the size of containers."""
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
    """Format a byte count in human-readable units, such as "40 B" or "1.5 GiB"."""
    if size < 1024:
        return f"{size:,} B"
    power = min((size.bit_length() - 1) // 10, 4)
    return f"{size / 1024**power:,.1f} {' KMGT'[power]}iB"
