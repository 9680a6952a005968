"""Copies the actors and table rows of a store into an SQLite database (ACTOR-123).

The store can come from any source, because this module opens no files. A first pass summarizes the values
of each attribute, which determine the schema, and a second pass inserts one actor or row at a time.
"""

import sqlite3
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Final, NamedTuple

from casty.archive.coverage import OnProgress
from casty.base.sorted_map import OrderedMap
from casty.base.text import printable, text_of
from casty.cli.admin.export_columns import Column
from casty.replicated.admin import inspection
from casty.replicated.api.table_state import split_row
from casty.replicated.store.keys import UNKNOWN_SUFFIX, Attributes, attributes_of, table_prefix

KEY_COLUMN: Final = "_key"
"""The column that holds the actor's key, in every table of actors or rows."""

CATALOG: Final = "_attributes"
"""The name of the table that maps each attribute to its table and column in the export."""

_RESERVED_PREFIX: Final = b"sqlite_"


class UnreadableActorError(ValueError):
    """An actor's record, or one of its rows, cannot be decoded."""

    def __init__(self, address: str, part: str, cause: Exception) -> None:
        super().__init__(
            f"cannot decode {part} of the actor {address!r}: {text_of(cause) or type(cause).__name__}"
        )


class Summary(NamedTuple):
    """What an export wrote: the numbers of actors and rows, and the columns that are inexact or mix types."""

    actors: int
    rows: int
    """The number of rows in the actors' `Table` attributes."""
    exact_columns: dict[str, str]
    """The columns that lose information, each with the name of the column that holds its exact values."""
    mixed_columns: list[str]
    """The columns that hold both numbers and other values."""


def export_store(data: OrderedMap, database: sqlite3.Connection, on_progress: OnProgress) -> Summary:
    """Copy a store's actors and their table rows into new SQLite tables. The caller must commit.

    Args:
        data: The items of a verified store. Only the application's actors and their rows are read.
        database: An empty database.
        on_progress: Called for each actor and row.

    Raises:
        ValueError: The store contains an actor or row that cannot be decoded.
        sqlite3.Error: The database cannot be written.
    """
    actor_types = [_find_attributes(data, name, on_progress) for name in inspection.actor_types(data)]
    summary = Summary(sum(each.actors for each in actor_types), sum(each.rows for each in actor_types), {}, [])
    statements = _create_tables(database, actor_types, summary)
    total = summary.actors + summary.rows
    numbers = count(1)

    def advance() -> None:
        done = next(numbers)
        on_progress(f"exporting: {done:,} of {total:,} actors and rows", done, total)

    for actor_type in actor_types:
        inserts = statements[actor_type.name]
        for address, attributes in _actors(data, actor_type.name):
            key = address.partition("/")[2]
            values: dict[str, bytes] = {}
            for attribute, stored in attributes.items():
                if isinstance(stored, bytes):
                    values[attribute] = stored
                    continue
                columns = actor_type.table_attributes[attribute]
                for _, row in data.with_prefix(table_prefix(address, stored)):
                    cells = map(Column.cells, columns.values(), split_row(row), strict=False)
                    database.execute(inserts.row_inserts[attribute], (key, *chain.from_iterable(cells)))
                    advance()
            for statement, columns in inserts.actor_inserts:
                cells = map(Column.cells, columns.values(), map(values.get, columns), strict=False)
                database.execute(statement, (key, *chain.from_iterable(cells)))
            advance()
    return summary


# ------------------------------------------------------------------------------------------- reading the store


type _Columns = dict[str, Column]


def _row_columns() -> _Columns:
    return {"key": Column(), "value": Column()}


@dataclass
class _ActorType:
    """The attributes that occur in the actors of one type, and the numbers of actors and table rows.

    An attribute that is a `Table` in some actors and a plain value in others appears in both `table_attributes`
    and `value_attributes`.
    """

    name: str
    value_attributes: _Columns = field(default_factory=lambda: defaultdict(Column))
    table_attributes: dict[str, _Columns] = field(default_factory=lambda: defaultdict(_row_columns))
    actors: int = 0
    rows: int = 0


def _find_attributes(data: OrderedMap, name: str, on_progress: OnProgress) -> _ActorType:
    """Scan the actors of the type `name` and their rows, to count them and summarize their values."""
    found = _ActorType(name)

    def report() -> None:
        on_progress(f"finding the attributes of {name}: {found.actors + found.rows:,} actors and rows")

    for address, attributes in _actors(data, name):
        for attribute, stored in attributes.items():
            if isinstance(stored, bytes):
                _add_value(found.value_attributes[attribute], address, attribute, stored)
                continue
            columns = found.table_attributes[attribute]
            for _, row in data.with_prefix(table_prefix(address, stored)):
                _add_row(columns, address, attribute, row)
                found.rows += 1
                report()
        found.actors += 1
        report()
    return found


def _actors(data: OrderedMap, name: str) -> Iterator[tuple[str, Attributes]]:
    """Yield the address and attributes of each actor of the type `name`.

    An attribute that the actor's class no longer has is stored with `UNKNOWN_SUFFIX`, which is removed here.
    """
    for address, record in inspection.actors(data, name).page(sys.maxsize):
        try:
            attributes = _checked_attributes(record)
        except Exception as error:  # another implementation may have stored any bytes
            raise UnreadableActorError(address, "the record", error) from error
        yield address, attributes


def _checked_attributes(record: bytes) -> Attributes:
    attributes: Attributes = {}
    for stored_name, stored in attributes_of(record).items():
        name = stored_name.removesuffix(UNKNOWN_SUFFIX)
        if name in attributes:
            raise ValueError(f"it has two attributes named {name!r}")
        is_table = type(stored) is int and 0 <= stored < 1 << 16
        if not is_table and type(stored) is not bytes:
            raise ValueError(f"the attribute {name!r} is neither an encoded value nor a table")
        attributes[name] = stored
    return attributes


def _add_value(column: Column, address: str, attribute: str, stored: bytes) -> None:
    try:
        column.add(stored)
    except Exception as error:
        raise UnreadableActorError(address, f"the attribute {attribute!r}", error) from error


def _add_row(columns: _Columns, address: str, attribute: str, row: bytes) -> None:
    try:
        for column, stored in zip(columns.values(), split_row(row), strict=True):
            column.add(stored)
    except Exception as error:
        raise UnreadableActorError(address, f"a row in the table {attribute!r}", error) from error


# -------------------------------------------------------------------------------------------------- the schema


class _InsertStatements(NamedTuple):
    """The INSERT statements for one actor type. The first parameter of each is the actor's key."""

    actor_inserts: list[tuple[str, _Columns]]
    """Each statement with the attributes that it takes. There are several if one table would be too wide."""
    row_inserts: dict[str, str]
    """The statement for the rows of each `Table` attribute."""


class _NameAllocator:
    """Allocates valid SQLite identifiers that are unique even though SQLite ignores ASCII case."""

    def __init__(self, reserved: str) -> None:
        self._taken = {_fold_case(reserved)}

    def assign(self, wanted: Iterable[str]) -> list[str]:
        """Return a unique identifier for each wanted name, in order, adding a suffix such as "_2" if needed.

        Suffixes are chosen last, so that a suffixed name never displaces one that was wanted as it is.
        """
        names = [_sanitize_name(name) for name in wanted]
        collisions = [position for position, name in enumerate(names) if not self._claim(name)]
        for position in collisions:
            candidates = (_sanitize_name(f"{names[position]}_{number}") for number in count(2))
            names[position] = next(filter(self._claim, candidates))
        return names

    def _claim(self, name: str) -> bool:
        is_free = _fold_case(name) not in self._taken
        self._taken.add(_fold_case(name))
        return is_free


def _fold_case(name: str) -> bytes:
    return name.encode().lower()


def _sanitize_name(name: str) -> str:
    """Escape control characters, which SQL or a terminal would interpret, and avoid SQLite's own prefix."""
    escaped = printable(name)
    return f"_{escaped}" if _fold_case(escaped).startswith(_RESERVED_PREFIX) else escaped


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _create_tables(
    database: sqlite3.Connection, actor_types: Sequence[_ActorType], summary: Summary
) -> dict[str, _InsertStatements]:
    """Create the export's empty SQL tables, and return the INSERT statements of each actor type, by name.

    This also fills the `_attributes` table, which maps attributes to columns, and adds to `summary` the columns
    that lose information or mix numbers with other values.
    """
    limits = (sqlite3.SQLITE_LIMIT_COLUMN, sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
    width_max = min(map(database.getlimit, limits)) - 1  # the key takes one column
    actor_tables = [
        (each.name, columns) for each in actor_types for columns in _split(each.value_attributes, width_max)
    ]
    row_tables = [(each, attribute) for each in actor_types for attribute in sorted(each.table_attributes)]
    namespace = _NameAllocator(reserved=CATALOG)
    actor_table_names = namespace.assign(name for name, _ in actor_tables)
    row_table_names = namespace.assign(f"{each.name}.{attribute}" for each, attribute in row_tables)

    statements = {each.name: _InsertStatements([], {}) for each in actor_types}
    insert_into_catalog = _create_table(
        database, CATALOG, ["actor_type", "attribute", "table_name", "column_name", "exact_column_name"]
    )
    for (name, columns), table in zip(actor_tables, actor_table_names, strict=True):
        named = _name_columns(columns)
        insert = _create_table(database, table, [f"{KEY_COLUMN} TEXT PRIMARY KEY", *_definitions(named)])
        statements[name].actor_inserts.append((insert, columns))
        _add_to_summary(summary, table, named)
        database.execute(insert_into_catalog, (name, None, table, KEY_COLUMN, None))
        for attribute, column in zip(columns, named, strict=True):
            database.execute(insert_into_catalog, (name, attribute, table, column.name, column.exact_name))
    for (actor_type, attribute), table in zip(row_tables, row_table_names, strict=True):
        named = _name_columns(actor_type.table_attributes[attribute])
        insert = _create_table(database, table, [f"{KEY_COLUMN} TEXT", *_definitions(named)])
        statements[actor_type.name].row_inserts[attribute] = insert
        _add_to_summary(summary, table, named)
        database.execute(insert_into_catalog, (actor_type.name, attribute, table, None, None))
        # Building the index after the rows would sort them in a temporary file, in another directory.
        (index,) = namespace.assign([f"{table} by actor"])
        database.execute(f"CREATE INDEX {_quoted(index)} ON {_quoted(table)} ({KEY_COLUMN})")
    return statements


def _split(columns: _Columns, width_max: int) -> list[_Columns]:
    """Sort columns by name, and divide them among one or more tables of at most `width_max` SQL columns."""
    tables: list[_Columns] = [{}]
    width = 0
    for attribute in sorted(columns):
        needed = 2 if columns[attribute].needs_exact_column else 1
        if width + needed > width_max:
            tables.append({})
            width = 0
        tables[-1][attribute] = columns[attribute]
        width += needed
    return tables


class _NamedColumn(NamedTuple):
    """An exported column with its SQL name, and the name of its lossless companion column if it has one."""

    column: Column
    name: str
    exact_name: str | None


def _name_columns(columns: _Columns) -> list[_NamedColumn]:
    """Choose unique SQL names for one table's columns, and for the `_exact` columns that accompany them.

    If the two collide, the attribute's own column keeps the name.
    """
    namespace = _NameAllocator(reserved=KEY_COLUMN)
    named: list[_NamedColumn] = []
    for column, name in zip(columns.values(), namespace.assign(columns), strict=True):
        exact_name = None
        if column.needs_exact_column:
            (exact_name,) = namespace.assign([f"{name}_exact"])
        named.append(_NamedColumn(column, name, exact_name))
    return named


def _definitions(named: Sequence[_NamedColumn]) -> Iterator[str]:
    """Yield each column's definition for CREATE TABLE, followed by that of its `_exact` column, if any."""
    for column, name, exact_name in named:
        yield f"{_quoted(name)} {column.declared_type}".rstrip()
        if exact_name is not None:
            yield f"{_quoted(exact_name)} TEXT"


def _add_to_summary(summary: Summary, table: str, named: Sequence[_NamedColumn]) -> None:
    def displayed(name: str) -> str:
        return name if name.isidentifier() else _quoted(name)

    for column, name, exact_name in named:
        full_name = f"{displayed(table)}.{displayed(name)}"
        if exact_name is not None:
            summary.exact_columns[full_name] = displayed(exact_name)
        if column.is_mixed:
            summary.mixed_columns.append(full_name)


def _create_table(database: sqlite3.Connection, name: str, definitions: Sequence[str]) -> str:
    """Create a table from column definitions in SQL, and return the statement that inserts a row."""
    database.execute(f"CREATE TABLE {_quoted(name)} ({', '.join(definitions)})")
    return f"INSERT INTO {_quoted(name)} VALUES ({', '.join('?' * len(definitions))})"
