"""Selects the lines of a process's standard error that explain why it failed.

The last lines are not enough, because most languages print the error first and the backtrace after it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

ERROR_LINES: Final = 4
"""The length of an excerpt that is quoted in a sentence. It fits a syntax error with its source and caret."""
SEARCHED_BYTES: Final = 1 << 20
"""How much of the end of a process's output is searched for an error message."""

_LINE_CHARACTERS: Final = 300
_CRASH_HEADER: Final = re.compile(
    r"""
    panic:[ ] | thread[ ]\d+[ ]panic:[ ]              # Go, Zig
    | (PHP[ ]|\S+:\d+:[ ])? [Ff]atal[ ]error[:.]      # Go, OCaml, PHP, Swift, .NET
    | thread[ ]'.*'[ ].*panicked                      # Rust
    | Exception[ ]in[ ]thread                         # the JVM
    | Unhandled[ ][Ee]xception                        # .NET, Crystal, Dart
    | \S.*:\d+:in[ ][`']                              # Ruby
    | \*\*[ ]\(                                       # Elixir
    | terminate[ ]called | ==\d+==[ ]?ERROR           # C++, sanitizers
    | \w*(Error|Exception)([ ]\[\w+\])?:[ ]           # JavaScript
    | \S+:\d+:[ ](syntax[ ])?error | error\[E\d+\]    # compilers
    """,
    re.VERBOSE,
)
"""The first line of a crash report, in languages whose error message may span several lines."""
_STACK_FRAME: Final = re.compile(r"\s+(at |from |in |File \"|\[C\]|\d+: |\S+:\d+: |\S+, called at )|\s*#\d+ ")
"""A line of a backtrace. Go's must not match: each follows an unindented line that would pass for an error."""
_BACKTRACE_LABEL: Final = re.compile(r"(stack ?(back)?trace(back)?|backtrace|callstack)\b.*:$", re.IGNORECASE)
"""A line that separates an error message from its backtrace."""
_PYTHON_HEADER: Final = "Traceback (most recent call last):"
_EXCEPTION_GROUP_MARGIN: Final = re.compile(r"^ +\| ")
"""The margin with which Python prints the tracebacks inside an exception group."""
_NODE_THROWN_VALUE_HINT: Final = "(Use `node --trace-uncaught"
"""Node.js prints this after a thrown value that is not an `Error`, and thus has no backtrace."""
_JAVA_CAUSE: Final = "Caused by"


def excerpt(output: str, lines: int) -> list[str]:
    """Return the last `lines` lines of `output`, or a longer excerpt if those would omit the latest error.

    The longer excerpt has three parts:

    - up to `2 * lines` lines from the start of the error message;
    - the root cause, if the error is a Java exception;
    - the unindented lines among the last `lines`, since the process may have continued after the error.
    """
    all_lines = output.splitlines()
    start = _find_last_error(all_lines)
    if start is None or start >= len(all_lines) - lines:
        return all_lines[-lines:]
    end = start + 2 * lines
    rest = all_lines[end:]
    causes = [line for line in rest[:-lines] if line.startswith(_JAVA_CAUSE)]
    later = [line for line in rest[-lines:] if _is_unindented(line)]
    return all_lines[start:end] + causes[-1:] + later


def error_message(output: str) -> str:
    """Return the first line of the latest error message in `output`, or "" if it has no recognizable error."""
    lines = output.splitlines()
    start = _find_last_error(lines)
    if start is None:
        return ""
    # Rust's first line gives only the location, and ends with a colon.
    end = start + 2 if lines[start].endswith(":") else start + 1
    return " ".join(line.lstrip(" |") for line in lines[start:end])[:_LINE_CHARACTERS]


def last_output_clause(lines: Sequence[str]) -> str:
    """Format a process's output `lines` as "; its last output: ...", or return "" if they are blank.

    Only the first frame of a backtrace is kept, so that the others do not bury the message.
    """
    shown: list[str] = []
    follows_frame = False
    for line in filter(str.strip, lines):
        is_frame = _STACK_FRAME.match(line) is not None
        if not (is_frame and follows_frame):
            shown.append(line.strip()[:_LINE_CHARACTERS])
        follows_frame = is_frame
    return f"; its last output: {' | '.join(shown)}" if shown else ""


def _find_last_error(lines: Sequence[str]) -> int | None:
    """Return the index of the line at which the last error message begins, or None if there is none."""
    start = None
    is_in_message = False
    is_in_python_traceback = False
    for index, raw_line in enumerate(lines):
        line = _EXCEPTION_GROUP_MARGIN.sub("", raw_line)
        if line == _PYTHON_HEADER:
            is_in_python_traceback = True
        elif is_in_python_traceback:
            if _is_unindented(line):  # Python prints the error after the frames
                start = index
                is_in_python_traceback = False
        elif _CRASH_HEADER.match(line):
            start = index
            is_in_message = True
        elif line.startswith(_NODE_THROWN_VALUE_HINT) and index > 0:
            start = index - 1
        elif _STACK_FRAME.match(line) and index > 0:
            previous = lines[index - 1]
            if not is_in_message and _is_error_line(previous):
                start = max(0, index - 2) if _BACKTRACE_LABEL.match(previous) else index - 1
            is_in_message = False
    return start


def _is_error_line(line: str) -> bool:
    """Return whether a line just before a stack frame is an error message, not part of an ongoing backtrace."""
    return _is_unindented(line) and not _STACK_FRAME.match(line) and not line.startswith(_JAVA_CAUSE)


def _is_unindented(line: str) -> bool:
    return bool(line[:1].strip())
