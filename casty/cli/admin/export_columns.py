"""Chooses the SQLite type of an exported column, from the values that it will hold (ACTOR-123). Does no I/O.

SQLite compares values of different types without an error: any text is greater than any number, and an
integer equals the text of a key only if its column is declared numeric. See "Datatypes In SQLite", section 4.
"""

import re
from dataclasses import dataclass
from typing import Final

from casty.cli.admin.export_values import FLOAT_INTEGER_MAX, Cell, to_exact_cell, to_query_value

# This matches more than SQLite converts, which only costs a column its declared type.
_NUMERIC_TEXT: Final = re.compile(r"\s*[+-]?\.?\d[\d.eE+-]*\s*(\0|$)")


@dataclass(slots=True)
class Column:
    """Collects which kinds of values an exported column holds, to choose its SQL type and convert them.

    Pass all values to `add` before using any other method. The values themselves are not kept.
    """

    _has_integers: bool = False
    _has_wide_integers: bool = False
    """Whether some integer is too large to be sure that a float can represent it."""
    _has_floats: bool = False
    _has_amounts: bool = False
    _has_non_numbers: bool = False
    _has_numeric_text: bool = False
    """Whether some text, such as "007", would become a number in a numeric column."""
    _has_naive_times: bool = False
    _has_aware_times: bool = False
    _has_inexact_values: bool = False

    def add(self, stored: bytes) -> None:
        """Record the kind of an encoded value that the column will hold. Raise ValueError if it is invalid."""
        value = to_query_value(stored)
        self._has_amounts |= value.is_amount
        self._has_naive_times |= value.has_naive_times
        self._has_aware_times |= value.has_aware_times
        self._has_inexact_values |= not value.round_trips
        match value.cell:
            case int(number):
                self._has_integers = True
                self._has_wide_integers |= abs(number) > FLOAT_INTEGER_MAX
            case float():
                self._has_floats = True
            case str(text):
                self._has_non_numbers = True
                self._has_numeric_text |= _NUMERIC_TEXT.match(text) is not None
            case bytes():
                self._has_non_numbers = True
            case None:
                pass

    @property
    def declared_type(self) -> str:
        """The column's SQL type: INTEGER, REAL, NUMERIC, or "" if SQLite must not convert its values."""
        if self._has_numeric_text and not self._has_amounts:
            return ""
        if self._has_floats:
            return "NUMERIC" if self._has_wide_integers else "REAL"
        return "INTEGER" if self._has_integers else ""

    @property
    def needs_exact_column(self) -> bool:
        """Whether the column cannot hold every value exactly, so that a second one must hold them as text."""
        omits_non_numbers = self._has_amounts and self._has_non_numbers
        # A naive time and the same time in UTC have the same text.
        has_ambiguous_times = self._has_naive_times and self._has_aware_times
        return self._has_inexact_values or omits_non_numbers or has_ambiguous_times

    @property
    def is_mixed(self) -> bool:
        """Whether the column holds both numbers and text or bytes. A column with a `Decimal` never does."""
        return (self._has_integers or self._has_floats) and self._has_non_numbers and not self._has_amounts

    def cells(self, stored: bytes | None) -> list[Cell]:
        """Convert an encoded value to `[cell]`, or to `[cell, exact_cell]` if the column loses information.

        `stored` is None for an actor that lacks the attribute. In a column that holds a `Decimal`, text and
        bytes become NULL, and appear only in the exact cell.
        """
        cell = None if stored is None else to_query_value(stored).cell
        if self._has_amounts and isinstance(cell, str | bytes):
            cell = None
        if not self.needs_exact_column:
            return [cell]
        return [cell, None if stored is None else to_exact_cell(stored)]
