"""Prints text that may come from a hostile trace or capture, which must not be able to control the terminal.

Commands print through this module, through an `output.Writer`, or as JSON. All three escape control characters.
"""

from __future__ import annotations

from collections.abc import Iterable

from conformance import console


def printable(text: str) -> str:
    """Return the text with control characters and other unprintable characters escaped."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def print_lines(lines: Iterable[str]) -> None:
    """Print lines to standard output. A line break within a line is escaped, too."""
    for line in lines:
        print(printable(line))


def complain(text: str) -> None:
    """Print a message of one or more lines to standard error."""
    console.complain("\n".join(map(printable, text.split("\n"))))
