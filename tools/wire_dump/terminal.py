"""Prints text that may come from a hostile trace or capture, which must not be able to control the terminal.

Commands print through this module, through an `output.Writer`, or as JSON. All three escape control characters.
"""

import shutil
import sys
from collections.abc import Iterable
from textwrap import fill

from conformance import console


def printable(text: str) -> str:
    """Return the text with control characters and other unprintable characters escaped."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def print_lines(lines: Iterable[str]) -> None:
    """Print lines to standard output with control characters escaped, including any embedded line break.

    On a terminal, long lines are wrapped between words.
    """
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    for line in map(printable, lines):
        if len(line) <= width:
            print(line)
        else:
            print(fill(line, width, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False))


def complain(text: str) -> None:
    """Print a message to standard error, with control characters other than line breaks escaped."""
    console.complain("\n".join(map(printable, text.split("\n"))))
