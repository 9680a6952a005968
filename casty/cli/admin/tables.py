"""Lays out the tables of the operator commands, whose cells come from `casty.monitoring.tables`.

No cell is ever cut short or folded, because ids must be safe to copy. A table that is too wide for the terminal
takes the first of these forms that fits:

1. The table without its optional columns.
2. Several tables, each of which repeats the columns that identify a row.
3. A list with a line for each cell.

Files and pipes always receive the whole table.
"""

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, TextIO

from rich.cells import cell_len
from rich.padding import Padding
from rich.table import Column, Table

from casty.base.text import printable
from casty.cli.output import escape, format_text, width_of
from casty.cli.terminal import open_console
from casty.monitoring.tables import NUMERIC_COLUMNS

_GAP: Final = 2
"""The number of spaces between two columns."""


@dataclass(frozen=True, slots=True)
class TextTable:
    """A table of text in a command's output, which `format` lays out to fit the terminal's width."""

    cells: Sequence[Sequence[str]]
    """The header, followed by the rows. The text may be untrusted."""
    key_columns: int = 1
    """The number of leading columns that identify a row."""
    optional: Sequence[str] = ()
    """The headings of the columns that a narrow terminal may omit, least important first."""
    failing: Container[str] = ()
    """The first cells of the rows to show in red."""
    indent: int = 0

    def format(self, stream: TextIO) -> str:
        """Return the table as text for `stream`, without a final line break."""
        cells = [[escape(cell, stream) for cell in row] for row in self.cells]
        widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
        groups = self._group_columns(widths, width_of(stream) - self.indent)
        if groups is None:
            return self._format_list(cells, stream)
        return "\n\n".join(self._format_columns(cells, group, stream) for group in groups)

    def _group_columns(self, widths: Sequence[int], available: int) -> list[list[int]] | None:
        """Fit the table into the `available` width by dropping optional columns, or else by splitting it.

        Return the column numbers of each table to print, or None if even the narrowest ones are too wide.
        """

        def fits(columns: Sequence[int]) -> bool:
            return sum(widths[column] + _GAP for column in columns) - _GAP <= available

        header = self.cells[0]
        for count in range(len(self.optional) + 1):
            kept = [column for column, heading in enumerate(header) if heading not in self.optional[:count]]
            if fits(kept):
                return [kept]
        keys = range(self.key_columns)
        groups = [[*keys]]
        for column in range(self.key_columns, len(header)):
            if fits([*groups[-1], column]):
                groups[-1].append(column)
            else:
                groups.append([*keys, column])
        return groups if all(map(fits, groups)) else None

    def _format_columns(self, cells: Sequence[Sequence[str]], columns: Sequence[int], stream: TextIO) -> str:
        header, *rows = ([row[column] for column in columns] for row in cells)
        table = Table(
            *(Column(name, justify="right" if name in NUMERIC_COLUMNS else "left") for name in header),
            box=None,
            pad_edge=False,
        )
        for row in rows:
            table.add_row(*row, style="red" if row[0] in self.failing else None)
        console = open_console(stream)
        with console.capture() as captured:
            console.print(Padding.indent(table, self.indent))
        return "\n".join(line.rstrip(" ") for line in captured.get().splitlines())

    def _format_list(self, cells: Sequence[Sequence[str]], stream: TextIO) -> str:
        header, *rows = cells
        indent = " " * self.indent
        lines: list[str] = []
        for row in rows:
            lines.append(indent + row[0])
            for heading, cell in zip(header[1:], row[1:], strict=True):
                lines.append(format_text(f"{indent}  {heading.lower()}: {cell}", stream))
        return "\n".join(lines)


type Block = str | TextTable
"""A part of a command's output: one line of untrusted text, or a table."""


def format_blocks(blocks: Iterable[Block], stream: TextIO) -> str:
    """Format a command's output, which is a mix of lines and tables, as one text that fits `stream`.

    Unprintable characters are escaped, including any line break inside a line.
    """
    return "\n".join(
        format_text(printable(block), stream) if isinstance(block, str) else block.format(stream)
        for block in blocks
    )
