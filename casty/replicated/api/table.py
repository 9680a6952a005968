"""`Table`: the part of a replicated actor's state that grows. Its rows are read and saved one by one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from enum import Enum
from operator import attrgetter
from typing import Any, Final, NoReturn, cast

from casty.replicated.api.table_keys import sort_key
from casty.replicated.api.table_state import ABSENT, LAST, TableState


class Table[K, V](MutableMapping[K, V]):
    """A mapping for an attribute of a replicated actor. A message pays only for the rows that it touches.

    A row that was read and changed in place is saved. Iteration is in the order of the keys. Rows may be
    changed or deleted meanwhile, and it may leave out those that are added. `clear()`, and moving the table to
    another attribute, cost one operation.

    Keys are str, bytes, int, UUID, date, datetime, None, enums with such values, and tuples of all these. Other
    keys raise TypeError. So does a new key that differs from an existing one only in the class of an enum.
    Declare their type as in `Table[str, int]()`, so that a deploy finds a change of it (ACTOR-95).

    Values are what a message may contain. A table must be an attribute itself: it cannot be a part of a value
    or a reply (ACTOR-59).
    """

    __slots__ = ("__orig_class__", "_state")

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None:
        self._state: TableState[K, V] = TableState()
        if items:
            self.update(items)

    def __len__(self) -> int:
        return self._state.size()

    def __getitem__(self, key: K) -> V:
        row = self._state.row_at(sort_key(key))
        if row is None or (row[0] != key and _differ(row[0], key)):
            raise KeyError(key)
        return row[1]

    def __contains__(self, key: object) -> bool:
        found = self._state.key_at(sort_key(key), key)
        return found is not ABSENT and (found == key or not _differ(found, key))

    def __setitem__(self, key: K, value: V) -> None:
        state = self._state
        found = state.key_at(encoded_key := sort_key(key), key)
        if found is ABSENT:
            found = key
            if encoded_key in state.deleted:
                state.deleted.remove(encoded_key)
            else:
                state.added.setdefault(encoded_key, len(state.added))
            state.count(encoded_key, key, 1)
        elif found != key and _differ(found, key):
            raise TypeError(f"a Table cannot have both keys {found!r} and {key!r}: they have the same values")
        state.touched[encoded_key] = found, value

    def __delitem__(self, key: K) -> None:
        state = self._state
        found = state.key_at(encoded_key := sort_key(key), key)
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
        """The keys and values from `start` up to, but without, `stop`; None means no limit.

        It reads only the rows that it yields, so it serves for pages of a large table.
        """
        state = self._state
        first, last = b"" if start is None else sort_key(start), LAST if stop is None else sort_key(stop)
        return (
            row
            for encoded_key in state.encoded_keys(first, last, reverse=reverse)
            if (row := state.row_at(encoded_key))
        )

    def clear(self) -> None:
        """Deletes all rows."""
        self._state.clear()

    def __repr__(self) -> str:
        return f"<Table with {len(self):,} rows>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Table cannot be copied in this way; use Table(table) or dict(table)")


state_of: Final[Callable[[Table[Any, Any]], TableState[Any, Any]]] = attrgetter("_state")
"""Return the state behind a table. This is not a method, so that `Table` offers only its public interface."""


def open_table(state: TableState[Any, Any]) -> Table[Any, Any]:
    """Return a table that reads and changes `state`."""
    kind: type[Table[Any, Any]] = Table
    table: Table[Any, Any] = object.__new__(kind)
    table._state = state  # pyright: ignore[reportPrivateUsage] (an alternative constructor)
    return table


def _differ(found: object, key: object) -> bool:
    """Whether two unequal keys with one place are two keys. Python finds some times of one moment unequal."""
    if isinstance(found, tuple) and isinstance(key, tuple):
        return any(map(_differ, cast("tuple[object, ...]", found), cast("tuple[object, ...]", key)))
    return found != key and (isinstance(found, Enum) or isinstance(key, Enum))
