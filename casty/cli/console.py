"""Standard streams for all programs of the project: `casty`, `conformance`, `wire-dump`, and the scripts.

An output may lack characters, be closed or full, or lose its reader. No program may end with a traceback
because of this.

The library and the suite do not import each other, so `conformance/console.py` is a symbolic link to this file.
It must import only the standard library.
"""

from __future__ import annotations

import codecs
import errno
import json
import os
import re
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TextIO

EXIT_IO: Final = 74

PLAIN: Final = {
    "→": "->",
    "←": "<-",
    "↳": "->",
    "↔": "<->",
    "…": "...",
    "–": "-",
    "—": "--",
    "─": "-",
    "│": "|",
    "├": "+",
    "└": "+",
    "┘": "+",
    "▶": ">",
    "▪": "*",
    "×": "x",
    "µ": "u",
    "·": ".",
    "•": "*",
    "●": "*",
    "○": "o",
    "✓": "+",
    "✗": "x",
    "«": "<<",
    "»": ">>",
    "≤": "<=",
    "≥": ">=",
    "≠": "!=",
    "“": '"',
    "”": '"',
    "„": '"',
    "‘": "'",
    "’": "'",
    "§": "section ",
    "±": "+/-",
    "█": "#",
    "▒": "=",
    "░": ".",
    "\N{NO-BREAK SPACE}": " ",
}
"""ASCII equivalents of the characters in our texts."""
_LOST: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EBADF))
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


def program[**P](main: Callable[P, int]) -> Callable[P, int]:
    """Decorates `main`, which returns an exit status, so that it works with any standard streams.

    If the reader of standard output stops reading, the program ends quietly with its own status or 0. If the
    output cannot be written, the program reports this and returns 74.
    """

    @wraps(main)
    def run(*args: P.args, **kwargs: P.kwargs) -> int:
        _prepare()
        try:
            status = main(*args, **kwargs)
        except SystemExit as end:
            if lost := _end():
                raise SystemExit(lost) from end
            raise
        except OSError as error:
            if not is_lost(error):
                raise
            return _end(error)
        return _end() or status

    return run


def complain(text: str) -> None:
    """Prints to standard error. Ignores errors of the stream."""
    try:
        print(text, file=sys.stderr, flush=True)
    except OSError:
        _mute()


def is_lost(error: BaseException) -> bool:
    """Whether a standard stream caused the error. Errors about other files have a file name."""
    if isinstance(error, BrokenPipeError):
        return True
    return isinstance(error, OSError) and error.filename is None and error.errno in _LOST


def is_coloured(choice: str = "auto", stream: TextIO | None = None) -> bool:
    """Whether to colour standard output or another stream. "auto" means on a terminal, unless NO_COLOR is set
    (no-color.org).
    """
    return choice == "always" or (choice == "auto" and is_live(stream) and not os.environ.get("NO_COLOR"))


def is_live(stream: TextIO | None = None) -> bool:
    """Whether standard output or another stream is a terminal with escape sequences."""
    return (stream or sys.stdout).isatty() and os.environ.get("TERM") != "dumb"


def json_text(value: Any) -> str:
    """The value as JSON on one line, with escapes for characters that standard output lacks."""
    is_unicode = codecs.lookup(sys.stdout.encoding or "ascii").name.startswith("utf")
    text = json.dumps(value, ensure_ascii=not is_unicode)
    return json.dumps(value) if is_unicode and _SURROGATE.search(text) else text


def argument(text: str) -> str:
    """A text from the command line as UTF-8 in any locale. Other bytes become `\\xff`."""
    try:
        return os.fsencode(text).decode("utf-8", "backslashreplace")
    except UnicodeEncodeError:
        return text


def _prepare() -> None:
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        stream: Any = getattr(sys, name)
        if stream is None:
            setattr(sys, name, _nowhere(descriptor))
        elif descriptor and hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="casty.plain")


def _nowhere(descriptor: int) -> Any:
    """Replaces a stream that was closed before the program started. It takes the stream's descriptor, because
    otherwise the next file to be opened would get it, and with it the output of child processes.
    """
    opened = os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(opened, opened == descriptor)
    return open(opened, "w" if descriptor else "r", encoding="utf-8", errors="casty.plain")


def _end(failure: OSError | None = None) -> int:
    """Flushes standard output. Returns 74 if that fails, but 0 if only the reader is gone."""
    try:
        sys.stdout.flush()
    except OSError as error:
        failure = error
    _mute()
    if failure is None or isinstance(failure, BrokenPipeError):
        return 0
    complain(f"standard output cannot be written: {failure.strerror or failure}")
    return EXIT_IO


def _mute() -> None:
    """Redirects broken streams to the null device, so that the interpreter can end."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            nothing = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nothing, stream.fileno())
            os.close(nothing)


def _in_ascii(error: UnicodeError) -> tuple[str, int]:
    """The error handler: replaces a character by its equivalent, or by its number."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_instead, error.object[error.start : error.end])), error.end


def _instead(character: str) -> str:
    if character in PLAIN:
        return PLAIN[character]
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # a byte of a file name that is not text (PEP 383)
        return f"\\x{number - 0xDC00:02x}"
    return character.encode("ascii", "backslashreplace").decode("ascii")


codecs.register_error("casty.plain", _in_ascii)
