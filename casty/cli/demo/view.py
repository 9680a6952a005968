"""The output of `casty demo`: a live view on a terminal, plain lines everywhere else."""

import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TextIO

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from casty.cli.console import is_live
from casty.cli.output import format_text
from casty.cli.terminal import open_console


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
        for prefix, line in _event_lines(text, self._began, self._out):
            self._out.write(f"{prefix}{line}\n")
        self._out.flush()

    def update(self, rows: Sequence[Row], progress: str) -> None:
        now = [_describe(row) for row in rows]
        if now != self._shown:
            self._shown = now
            self.event("    " + "   ".join(now))

    def close(self) -> None:
        self._out.flush()


def _event_lines(text: str, began: float, out: TextIO) -> Iterator[tuple[str, str]]:
    """Yield each line of an event with its prefix: the time since `began` at first, and then spaces."""
    prefix = f"{time.monotonic() - began:6.2f} s  "
    for line in format_text(text, out, margin=len(prefix)).split("\n"):
        yield prefix, line
        prefix = " " * len(prefix)


def _describe(row: Row) -> str:
    term = f" (term {row.term})" if row.term is not None else ""
    return f"{row.node_id} {row.state}{term}"


def _format_number(number: int | None) -> str:
    return "–" if number is None else str(number)


_ROLE_STYLES: Final = {"leader": "bold green", "follower": "cyan", "killed": "bold red"}
_ROLE_MARKS: Final = {"leader": "●", "killed": "✗"}
_EVENT_STYLES: Final = {"good": "green", "bad": "bold red"}
_WIDTH_MIN: Final = 60
"""The width that the status table needs, in columns."""


class LiveView:
    """A terminal view that redraws the status table in place, while events scroll by above it."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._began = time.monotonic()
        self._console = open_console(out)
        self._live = Live(console=self._console, auto_refresh=False, redirect_stdout=False)
        self._live.start()
        # rich hides the cursor, but nothing could show it again after Ctrl-Z or SIGKILL.
        self._console.show_cursor()

    def event(self, text: str, kind: str = "") -> None:
        style = _EVENT_STYLES.get(kind, "")
        for prefix, line in _event_lines(text, self._began, self._out):
            self._console.print(Text.assemble((prefix, "dim"), (line, style)))

    def update(self, rows: Sequence[Row], progress: str) -> None:
        # The last line is empty, so that the cursor and an echoed ^C stay clear of the text.
        self._live.update(Group("", _status_table(rows), "", f" {progress}", ""), refresh=True)

    def close(self) -> None:
        self._live.stop()


def _status_table(rows: Sequence[Row]) -> Table:
    # Minimum widths keep the columns from shifting as the values change.
    table = Table(box=None)
    table.add_column("node")
    table.add_column("role", min_width=len("○ pre-candidate"))
    table.add_column("term", justify="right")
    for heading in ("commit", "applied", "snapshot"):
        table.add_column(heading, justify="right", min_width=7)
    for row in rows:
        mark = _ROLE_MARKS.get(row.state, "○")
        role = Text(f"{mark} {row.state}", _ROLE_STYLES.get(row.state, "yellow"))
        numbers = (row.term, row.commit, row.applied, row.snapshot)
        table.add_row(row.node_id, role, *map(_format_number, numbers))
    return table


def open_view(*, plain: bool) -> View:
    """Return the live view on a wide enough terminal, and the plain view otherwise."""
    is_wide = shutil.get_terminal_size((100, 30)).columns >= _WIDTH_MIN
    if is_wide and is_live() and not plain:
        return LiveView(sys.stdout)
    return PlainView(sys.stdout)
