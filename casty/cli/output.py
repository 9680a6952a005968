"""Prints the messages of the commands: escaped everywhere, and wrapped on a terminal.

Messages quote actor keys, stored values and exceptions, which anyone may have chosen. Every unprintable
character is therefore escaped here, whether or not the caller has done so.

Wrapping keeps everything that a user may copy intact. A word, such as an id or a path, and a span in backticks
are never split, even if the terminal then has to wrap them itself. A suggested `casty` command gets its own
lines, which end in backslashes so that a shell reads them as one. On Windows it stays on one line, because
PowerShell and cmd.exe continue lines differently. Files and pipes receive unwrapped lines.

`casty node` reports its errors through this module, so it must not import rich.
"""

import os
import re
import sys
import unicodedata
from collections.abc import Iterable
from typing import Final, TextIO

from casty.base.text import printable
from casty.cli.console import complain

_UNLIMITED_WIDTH: Final = 1_000_000
"""The width of a file or pipe, in columns. No line is this long, so nothing is wrapped or left out."""

_DEFAULT_WIDTH: Final = 80

# A suggested command either has an indented line to itself, or follows a colon at the end of a sentence.
_COMMAND: Final = re.compile(r"(?:^ +|(?<=:) )(casty [a-z-]+(?: .*)?)$")
# These two patterns match a piece that must stay on one line, together with the spaces before it.
_WORD: Final = re.compile(r" *(?:`[^`]*`|[^ ])+")
_SHELL_ARGUMENT: Final = re.compile(r""" *(?:--[a-z-]+ (?!-))?(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^ ])+""")


def say(*messages: str) -> None:
    """Print each message on standard output. A message may have several lines."""
    write(format_text("\n".join(messages), sys.stdout))


def write(text: str, *, flush: bool = True) -> bool:
    """Print text that is already escaped on standard output. Return False if the reader of a pipe has gone.

    A reader such as `head` may leave at any time. That must not interrupt a change or alter the exit status.
    """
    try:
        print(text, flush=flush)
    except BrokenPipeError:
        return False
    return True


def warn(message: str) -> None:
    """Print a message on standard error, ignoring write errors."""
    complain(format_text(message, sys.stderr))


def format_text(text: str, stream: TextIO, *, margin: int = 0) -> str:
    """Escape everything unprintable in `text` except line breaks, and wrap it if `stream` is a terminal.

    Each line leaves `margin` columns free, for a prefix that the caller adds.
    """
    width = width_of(stream) - margin
    return "\n".join(part for line in text.split("\n") for part in _wrap(escape(line, stream), width))


def escape(line: str, stream: TextIO) -> str:
    """Return `line` with replacements for the characters that are unprintable or that `stream` cannot encode.

    The replacements are longer than the originals, so they must be made before anything is measured.
    """
    encoding = stream.encoding or "utf-8"
    return printable(line).encode(encoding, "casty.plain").decode(encoding)


def width_of(stream: TextIO) -> int:
    """Return the number of columns of the terminal behind `stream`, or a huge number if there is none."""
    if not stream.isatty():
        return _UNLIMITED_WIDTH
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns)
    try:
        return os.get_terminal_size(stream.fileno()).columns or _DEFAULT_WIDTH
    except OSError:
        return _DEFAULT_WIDTH


def _wrap(line: str, width: int) -> list[str]:
    if _columns(line) <= width:
        return [line]
    line = line.rstrip(" ")
    indent = " " * (len(line) - len(line.lstrip(" ")))
    command = _COMMAND.search(line)
    if command is None:
        # An indented line is an item of a list, so its continuation must not look like the next item.
        return _fill(_WORD.findall(line), width, indent + "  " if indent else "")
    introduction = line[: command.start()]
    if not introduction:
        return _wrap_command(line, width, indent)
    indent += "  "
    return [*_wrap(introduction, width), *_wrap_command(indent + command[1], width, indent)]


def _wrap_command(line: str, width: int, indent: str) -> list[str]:
    if _columns(line) <= width or os.name == "nt":
        return [line]
    continuation = " \\"
    *lines, last = _fill(_SHELL_ARGUMENT.findall(line), width - len(continuation), indent + "  ")
    return [*(each + continuation for each in lines), last]


def _fill(pieces: Iterable[str], width: int, indent: str) -> list[str]:
    """Join pieces of text into lines of at most `width` columns, without ever splitting a piece.

    Each piece brings its own leading spaces, which `indent` replaces at the start of every line but the first.
    """
    lines = [""]
    for piece in pieces:
        if not lines[-1] or _columns(lines[-1] + piece) <= width:
            lines[-1] += piece
        else:
            lines.append(indent + piece.lstrip(" "))
    return lines


def _columns(text: str) -> int:
    """Return how many columns printable text needs at most. East Asian characters and emoji take two."""
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)
