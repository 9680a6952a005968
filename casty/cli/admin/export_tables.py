"""Copies the actors and table rows of a store into an SQLite database (ACTOR-123).

The store can come from any source, because this module opens no files. A first pass over the actors finds
their attributes, which determine the schema, and a second pass inserts one actor or row at a time.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched, count
from typing import Final, NamedTuple

from casty.base.sorted_map import OrderedMap
from casty.base.text import printable, text_of
from casty.cli.admin.export_values import Cell, to_cell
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


class Totals(NamedTuple):
    """The numbers of actors, and of rows in their `Table` attributes, that an export contains."""

    actors: int
    rows: int


def export_store(data: OrderedMap, database: sqlite3.Connection, on_progress: Callable[[str], None]) -> Totals:
    """Create and fill the tables of an export. The caller commits.

    Args:
        data: The items of a verified store. Only the application's actors and their rows are read.
        database: An empty database.
        on_progress: Called with a line of text for each actor and row.

    Raises:
        ValueError: The store contains an actor or row that cannot be decoded.
        sqlite3.Error: The database cannot be written.
    """
    actor_types = [_find_attributes(data, name, on_progress) for name in inspection.actor_types(data)]
    statements = _create_tables(database, actor_types)
    total = Totals(sum(each.actors for each in actor_types), sum(each.rows for each in actor_types))
    done = count(1)

    def advance() -> None:
        on_progress(f"exporting: {next(done):,} of {total.actors + total.rows:,} actors and rows")

    for name, inserts in statements.items():
        for address, attributes in _actors(data, name):
            key = address.partition("/")[2]
            cells: dict[str, Cell] = {}
            for attribute, stored in attributes.items():
                if isinstance(stored, bytes):
                    cells[attribute] = _cell(address, attribute, stored)
                    continue
                for row in _rows(data, address, attribute, stored):
                    database.execute(inserts.row_inserts[attribute], (key, *row))
                    advance()
            for statement, columns in inserts.actor_inserts:
                database.execute(statement, (key, *map(cells.get, columns)))
            advance()
    return total


# ------------------------------------------------------------------------------------------- reading the store


@dataclass
class _ActorType:
    """The attributes that occur in the actors of one type, and the numbers of actors and table rows.

    An attribute is in both sets if it is a `Table` in some actors and a plain value in others.
    """

    name: str
    value_attributes: set[str] = field(default_factory=set[str])
    table_attributes: set[str] = field(default_factory=set[str])
    actors: int = 0
    rows: int = 0


def _find_attributes(data: OrderedMap, name: str, on_progress: Callable[[str], None]) -> _ActorType:
    """Scan the actors of the type `name` to collect their attribute names, and count them and their rows."""
    found = _ActorType(name)
    for address, attributes in _actors(data, name):
        for attribute, stored in attributes.items():
            if isinstance(stored, bytes):
                found.value_attributes.add(attribute)
            else:
                found.table_attributes.add(attribute)
                found.rows += data.count(table_prefix(address, stored))
        found.actors += 1
        on_progress(f"finding the attributes of {name}: {found.actors:,} actors")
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


def _cell(address: str, attribute: str, stored: bytes) -> Cell:
    try:
        return to_cell(stored)
    except Exception as error:
        raise UnreadableActorError(address, f"the attribute {attribute!r}", error) from error


def _rows(data: OrderedMap, address: str, attribute: str, table: int) -> Iterator[tuple[Cell, Cell]]:
    """Yield the key and value of each row in one of an actor's tables, in the table's order."""
    for _, row in data.with_prefix(table_prefix(address, table)):
        try:
            key, value = map(to_cell, split_row(row))
        except Exception as error:
            raise UnreadableActorError(address, f"a row in the table {attribute!r}", error) from error
        yield key, value


# -------------------------------------------------------------------------------------------------- the schema


class _InsertStatements(NamedTuple):
    """The INSERT statements for one actor type. The first parameter of each is the actor's key."""

    actor_inserts: list[tuple[str, Sequence[str]]]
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
    database: sqlite3.Connection, actor_types: Sequence[_ActorType]
) -> dict[str, _InsertStatements]:
    """Create the tables and fill the catalog. Return the INSERT statements of each actor type, by name."""
    limits = (sqlite3.SQLITE_LIMIT_COLUMN, sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
    attributes_max = min(map(database.getlimit, limits)) - 1  # the key takes one column
    actor_tables = [
        (each.name, attributes)
        for each in actor_types
        for attributes in list(batched(sorted(each.value_attributes), attributes_max)) or [()]
    ]
    row_tables = [(each.name, attribute) for each in actor_types for attribute in sorted(each.table_attributes)]
    namespace = _NameAllocator(reserved=CATALOG)
    actor_table_names = namespace.assign(name for name, _ in actor_tables)
    row_table_names = namespace.assign(f"{name}.{attribute}" for name, attribute in row_tables)

    statements = {each.name: _InsertStatements([], {}) for each in actor_types}
    insert_into_catalog = _create_table(
        database, CATALOG, ["actor_type", "attribute", "table_name", "column_name"]
    )
    # The columns of values have no declared type, so SQLite converts nothing: the text "007" stays text.
    for (name, attributes), table in zip(actor_tables, actor_table_names, strict=True):
        columns = _NameAllocator(reserved=KEY_COLUMN).assign(attributes)
        insert = _create_table(database, table, [f"{KEY_COLUMN} TEXT PRIMARY KEY", *map(_quoted, columns)])
        statements[name].actor_inserts.append((insert, attributes))
        database.execute(insert_into_catalog, (name, None, table, KEY_COLUMN))
        for attribute, column in zip(attributes, columns, strict=True):
            database.execute(insert_into_catalog, (name, attribute, table, column))
    for (name, attribute), table in zip(row_tables, row_table_names, strict=True):
        insert = _create_table(database, table, [f"{KEY_COLUMN} TEXT", "key", "value"])
        statements[name].row_inserts[attribute] = insert
        database.execute(insert_into_catalog, (name, attribute, table, None))
        # Building the index after the rows would sort them in a temporary file, in another directory.
        (index,) = namespace.assign([f"{table} by actor"])
        database.execute(f"CREATE INDEX {_quoted(index)} ON {_quoted(table)} ({KEY_COLUMN})")
    return statements


def _create_table(database: sqlite3.Connection, name: str, definitions: Sequence[str]) -> str:
    """Create a table from column definitions in SQL, and return the statement that inserts a row."""
    database.execute(f"CREATE TABLE {_quoted(name)} ({', '.join(definitions)})")
    return f"INSERT INTO {_quoted(name)} VALUES ({', '.join('?' * len(definitions))})"
