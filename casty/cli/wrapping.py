"""Wraps the prose that `casty dev` and `casty demo` print."""

from __future__ import annotations

import shutil
import textwrap
from typing import Final, TextIO

_NARROWEST: Final = 20


def wrap(text: str, stream: TextIO, *, margin: int = 0) -> list[str]:
    """Split `text` into lines that fit the terminal after a prefix of `margin` columns.

    Words are never split, so that paths and addresses can be copied. If `stream` is a file or a pipe, the
    text keeps its own lines.
    """
    lines = text.split("\n")
    if not stream.isatty():
        return lines
    width = max(shutil.get_terminal_size().columns - margin, _NARROWEST)
    wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
    return [part for line in lines for part in wrapper.wrap(line) or [""]]
