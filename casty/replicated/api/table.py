"""`Table`: a mapping for large actor state, whose rows are loaded and saved individually."""

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from enum import Enum
from operator import attrgetter
from typing import Any, Final, NoReturn, cast

from casty.replicated.api.table_state import ABSENT, LAST, TableState


class Table[K, V](MutableMapping[K, V]):
    """A sorted mapping for replicated actor state that can grow large.

    A message loads and saves only the rows that it touches, including values that it mutates in place.
    Clearing a table, or moving it to another attribute, is a single operation regardless of its size.

    Iteration is in key order. You may modify or delete rows while iterating; rows that you add may be
    skipped.

    A key can be a str, bytes, int, UUID, date, datetime, None, an enum with such values, or a tuple of any
    of these, with at most 64 KiB and 256 items. Other keys raise `TypeError`, as does a new key that differs
    from an existing one only in its enum class. Declare the types, as in `Table[str, int]()`, so that Casty
    can detect when a deploy changes them (ACTOR-95).

    Values can be anything that a message can contain. A table must be assigned directly to an attribute; it
    cannot be nested in another value or sent as a reply (ACTOR-59).

    Args:
        items: The initial rows, as a mapping or as key-value pairs.

    Example:
        >>> from casty import Table
        >>> stock = Table[str, int]({"pear": 2, "apple": 5})
        >>> stock["fig"] = 1
        >>> list(stock.range("b"))
        [('fig', 1), ('pear', 2)]
    """

    __slots__ = ("__orig_class__", "_state")

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None:
        self._state: TableState[K, V] = TableState()
        if issubclass(type(items), Table):
            self._state.origin = state_of(cast("Table[K, V]", items)).origin
        if items:
            self.update(items)

    def __len__(self) -> int:
        return self._state.size()

    def __getitem__(self, key: K) -> V:
        state = self._state
        row = state.row_at(state.encode_key(key))
        if row is None or (row[0] != key and _differ(row[0], key)):
            raise KeyError(key)
        return row[1]

    def __contains__(self, key: object) -> bool:
        state = self._state
        found = state.key_at(state.encode_key(key), key)
        return found is not ABSENT and (found == key or not _differ(found, key))

    def __setitem__(self, key: K, value: V) -> None:
        state = self._state
        encoded_key = state.encode_key(key)
        found = state.key_at(encoded_key, key)
        if found is ABSENT:
            found = key
            if encoded_key in state.deleted:
                state.deleted.remove(encoded_key)
            else:
                state.added.setdefault(encoded_key, len(state.added))
            state.count(encoded_key, key, 1)
        elif found != key and _differ(found, key):
            raise TypeError(
                f"a Table cannot have both keys {found!r} and {key!r}, because enum keys are stored by value; "
                "use distinct values or separate tables"
            )
        state.touched[encoded_key] = found, value

    def __delitem__(self, key: K) -> None:
        state = self._state
        encoded_key = state.encode_key(key)
        found = state.key_at(encoded_key, key)
        if found is ABSENT or (found != key and _differ(found, key)):
            raise KeyError(key)
        if state.touched.pop(encoded_key, None) is None or state.stored_row(encoded_key) is not None:
            state.deleted.add(encoded_key)
        state.count(encoded_key, found, -1)

    def __bool__(self) -> bool:
        state = self._state
        return bool(state.touched) or next(state.encoded_keys(b"", LAST), None) is not None

    def __iter__(self) -> Iterator[K]:
        state = self._state
        return map(state.key_at, state.encoded_keys(b"", LAST))

    def __reversed__(self) -> Iterator[K]:
        state = self._state
        return map(state.key_at, state.encoded_keys(b"", LAST, reverse=True))

    def range(
        self, start: K | None = None, stop: K | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[K, V]]:
        """Iterate over the rows in a range of keys.

        Rows are loaded on demand, so this is an efficient way to paginate a large table.

        Args:
            start: The inclusive lower bound, or `None` for no bound.
            stop: The exclusive upper bound, or `None` for no bound.
            reverse: Whether to iterate in descending key order.

        Returns:
            An iterator of `(key, value)` pairs.

        Raises:
            TypeError: A bound is not a valid key.
        """
        state = self._state
        first = b"" if start is None else state.encode_key(start)
        last = LAST if stop is None else state.encode_key(stop)
        return (
            row
            for encoded_key in state.encoded_keys(first, last, reverse=reverse)
            if (row := state.row_at(encoded_key))
        )

    def clear(self) -> None:
        """Delete all rows."""
        self._state.clear()

    def __repr__(self) -> str:
        return f"<Table with {len(self):,} rows>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Table cannot be copied with copy or pickle; use Table(deepcopy(dict(table)))")


state_of: Final[Callable[[Table[Any, Any]], TableState[Any, Any]]] = attrgetter("_state")
"""Return a table's internal `TableState`. This is a function to keep it out of the public `Table` API."""


def open_table(state: TableState[Any, Any]) -> Table[Any, Any]:
    """Return a table that reads and changes `state`."""
    kind: type[Table[Any, Any]] = Table
    table: Table[Any, Any] = object.__new__(kind)
    table._state = state  # pyright: ignore[reportPrivateUsage] (an alternative constructor)
    return table


def detached_value[K, V](table: Table[K, V], key: K, copy: Callable[[V], V]) -> V:
    """Return `table[key]` as a new object, whose changes are not saved.

    The row must exist. It is passed to `copy` if the current message has used it, and decoded afresh otherwise.
    """
    state: TableState[K, V] = state_of(table)
    return state.detached_value(state.encode_key(key), copy)


def detached_values[K, V](table: Table[K, V], start: K, stop: K, copy: Callable[[V], V]) -> list[V]:
    """Return the values of `table.range(start, stop)` as new objects, whose changes are not saved."""
    state = state_of(table)
    encoded_keys = state.encoded_keys(state.encode_key(start), state.encode_key(stop))
    return [state.detached_value(encoded_key, copy) for encoded_key in encoded_keys]


def _differ(found: object, key: object) -> bool:
    """Return whether two unequal keys with the same encoding are really distinct.

    Only enums make them distinct. Datetimes can compare unequal even though they denote the same instant.
    """
    if isinstance(found, tuple) and isinstance(key, tuple):
        return any(
            map(_differ, cast("tuple[object, ...]", found), cast("tuple[object, ...]", key), strict=False)
        )
    return found != key and (isinstance(found, Enum) or isinstance(key, Enum))
