"""The output of `casty demo`: a live view on a terminal, plain lines everywhere else."""

from __future__ import annotations

import re
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TextIO

from casty.cli.console import is_coloured, is_live


@dataclass(frozen=True, slots=True)
class Row:
    """One node's row in the status table."""

    node_id: str
    state: str
    """The node's Raft role, or a process state such as "starting" or "killed"."""
    term: int | None = None
    commit: int | None = None
    applied: int | None = None
    snapshot: int | None = None


class View(Protocol):
    """Base class for displaying the demo's events and the status of its nodes."""

    def event(self, text: str, kind: str = "") -> None:
        """Show an event."""
        ...

    def update(self, rows: Sequence[Row], progress: str) -> None:
        """Show the nodes' current state and the workload's progress."""
        ...

    def close(self) -> None: ...


class PlainView:
    """A line-oriented view that prints events and changes in the nodes' roles or terms."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._began = time.monotonic()
        self._shown: list[str] = []

    def event(self, text: str, kind: str = "") -> None:
        self._out.write(f"{time.monotonic() - self._began:6.2f} s  {text}\n")
        self._out.flush()

    def update(self, rows: Sequence[Row], progress: str) -> None:
        now = [_describe(row) for row in rows]
        if now != self._shown:
            self._shown = now
            self.event("    " + "   ".join(now))

    def close(self) -> None:
        self._out.flush()


def _describe(row: Row) -> str:
    term = f" (term {row.term})" if row.term is not None else ""
    return f"{row.node_id} {row.state}{term}"


def _format_number(number: int | None) -> str:
    return "–" if number is None else str(number)


_COLORS = {
    "leader": "\x1b[1;32m",
    "follower": "\x1b[36m",
    "candidate": "\x1b[33m",
    "pre-candidate": "\x1b[33m",
    "killed": "\x1b[1;31m",
    "starting": "\x1b[33m",
    "waiting": "\x1b[33m",
    "good": "\x1b[32m",
    "bad": "\x1b[1;31m",
    "step": "\x1b[1m",
}
_OFF = "\x1b[0m"
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_EVENTS_SHOWN = 14
_WIDTH_MIN = 60
"""Minimum width for the table. A wrapped line could not be redrawn."""


class LiveView:
    """A terminal view that redraws the status table in place, with recent events below it."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._began = time.monotonic()
        self._events: list[tuple[float, str, str]] = []
        self._rows: Sequence[Row] = ()
        self._progress = ""
        self._drawn = 0
        self._is_coloured = is_coloured(stream=out)
        out.write("\x1b[?25l")

    def event(self, text: str, kind: str = "") -> None:
        self._events.append((time.monotonic() - self._began, text, kind))
        self._draw()

    def update(self, rows: Sequence[Row], progress: str) -> None:
        self._rows = rows
        self._progress = progress
        self._draw()

    def close(self) -> None:
        self._out.write("\x1b[?25h")
        self._out.flush()

    def _draw(self) -> None:
        width = shutil.get_terminal_size((100, 30)).columns
        lines = self._lines(width)
        if not self._is_coloured:
            lines = [_COLOR.sub("", line) for line in lines]
        up = f"\x1b[{self._drawn}A" if self._drawn else ""
        self._out.write(up + "".join(f"\r{line}\x1b[K\n" for line in lines) + "\x1b[J")
        self._out.flush()
        self._drawn = len(lines)

    def _lines(self, width: int) -> list[str]:
        head = f"  {'node':<6}{'role':<15}{'term':>6}{'commit':>9}{'applied':>9}{'snapshot':>10}"
        lines = ["", f"\x1b[1m{head[:width]}{_OFF}"]
        for row in self._rows:
            color = _COLORS.get(row.state, "")
            mark = {"leader": "●", "killed": "✗"}.get(row.state, "○")
            stats = f"{_format_number(row.term):>6}{_format_number(row.commit):>9}"
            stats += f"{_format_number(row.applied):>9}{_format_number(row.snapshot):>10}"
            lines.append(f"  {row.node_id:<6}{color}{mark} {row.state:<13}{_OFF}{stats}")
        lines += ["", f"  {self._progress}"[:width], ""]
        for at, text, kind in self._events[-_EVENTS_SHOWN:]:
            room = max(1, width - 13)
            lines.append(f"  \x1b[2m{at:6.2f} s{_OFF}  {_COLORS.get(kind, '')}{text[:room]}{_OFF}")
        return lines


def open_view(*, plain: bool) -> View:
    """Return the live view on a wide enough terminal, and the plain view otherwise."""
    is_wide = shutil.get_terminal_size((100, 30)).columns >= _WIDTH_MIN
    if is_wide and is_live() and not plain:
        return LiveView(sys.stdout)
    return PlainView(sys.stdout)
