"""`Table`: the part of a replicated actor's state that grows. Its rows are read and saved one by one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NoReturn, cast

from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.errors import SerializationError
from casty.replicated.api.table_keys import Sample, samples_in, sort_key
from casty.replicated.store.state_machine import Writes
from casty.values.packing import pack, unpack


@dataclass(slots=True)
class Rows:
    """Where the stored rows of a table are."""

    data: SortedMap
    prefix: bytes
    decode: Callable[[bytes], Any]
    fault: str = ""
    """Why the rows are no longer where their keys belong; empty if they are."""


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

    __slots__ = (
        "__orig_class__",
        "_added",
        "_deleted",
        "_growth",
        "_is_cleared",
        "_order",
        "_rows",
        "_samples",
        "_stored_size",
        "_touched",
    )

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None:
        self._rows: Rows | None = None
        self._is_cleared = False
        self._touched: dict[bytes, tuple[K, V]] = {}
        """The rows that were read or set, by `sort_key`."""
        self._deleted: set[bytes] = set()
        """Stored rows that are gone."""
        self._added: dict[bytes, int] = {}
        """Numbers the places that were empty when they were first set. An iteration skips later ones."""
        self._order: SortedMap | None = None
        """The keys of the rows as they are now. It is made when an iteration meets a change."""
        self._stored_size: int | None = None
        """None until `len` asks for it."""
        self._growth = 0
        self._samples: Counter[Sample] | None = None
        """How often the keys have each sample."""
        if items:
            self.update(items)

    def __getitem__(self, key: K) -> V:
        row = self._row(sort_key(key))
        if row is None or (row[0] != key and _differ(row[0], key)):
            raise KeyError(key)
        return row[1]

    def __contains__(self, key: object) -> bool:
        found = self._key(sort_key(key), key)
        return found is not _ABSENT and (found == key or not _differ(found, key))

    def __setitem__(self, key: K, value: V) -> None:
        found = self._key(place := sort_key(key), key)
        if found is _ABSENT:
            found = key
            if place in self._deleted:
                self._deleted.remove(place)
            else:
                self._added.setdefault(place, len(self._added))
            self._count(place, key, 1)
        elif found != key and _differ(found, key):
            raise TypeError(f"a Table cannot have both keys {found!r} and {key!r}: they have the same values")
        self._touched[place] = found, value

    def __delitem__(self, key: K) -> None:
        found = self._key(place := sort_key(key), key)
        if found is _ABSENT or (found != key and _differ(found, key)):
            raise KeyError(key)
        if self._touched.pop(place, None) is None or self._stored(place) is not None:
            self._deleted.add(place)
        self._count(place, found, -1)

    def __len__(self) -> int:
        if self._stored_size is None:
            rows = self._rows
            self._stored_size = 0 if rows is None or self._is_cleared else rows.data.count(rows.prefix)
        return self._stored_size + self._growth

    def __bool__(self) -> bool:
        return bool(self._touched) or next(self._places(b"", _LAST), None) is not None

    def __iter__(self) -> Iterator[K]:
        return map(self._key, self._places(b"", _LAST))

    def __reversed__(self) -> Iterator[K]:
        return map(self._key, self._places(b"", _LAST, reverse=True))

    def range(
        self, start: K | None = None, stop: K | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[K, V]]:
        """The keys and values from `start` up to, but without, `stop`; None means no limit.

        It reads only the rows that it yields, so it serves for pages of a large table.
        """
        first, last = b"" if start is None else sort_key(start), _LAST if stop is None else sort_key(stop)
        return (row for place in self._places(first, last, reverse=reverse) if (row := self._row(place)))

    def clear(self) -> None:
        """Deletes all rows."""
        self._is_cleared = True
        self._order = self._samples = self._stored_size = None
        self._growth = 0
        self._touched.clear()
        self._deleted.clear()

    def __repr__(self) -> str:
        return f"<Table with {len(self):,} rows>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Table cannot be copied in this way; use Table(table) or dict(table)")

    def _stored(self, place: bytes) -> bytes | None:
        if self._rows is None or self._is_cleared or place in self._deleted:
            return None
        return self._rows.data.get(self._rows.prefix + place)

    def _row(self, place: bytes) -> tuple[K, V] | None:
        if place not in self._touched and self._rows is not None and (row := self._stored(place)) is not None:
            key, value = split_row(row)
            self._touched[place] = self._rows.decode(key), self._rows.decode(value)
        return self._touched.get(place)

    def _key(self, place: bytes, sought: object = None) -> Any:
        """The key of the row at this place, or `_ABSENT`. `sought` is a key that belongs there."""
        if place in self._touched:
            return self._touched[place][0]
        if self._rows is None or (row := self._stored(place)) is None:
            return _ABSENT
        if sought.__class__ in (str, bytes) and not self._samples:  # no other key has this place
            return sought
        return self._rows.decode(split_row(row)[0])

    def _count(self, place: bytes, key: object, change: int) -> None:
        """Notes a row more or less."""
        self._growth += change
        if self._order is not None:
            self._order.set(self._prefix + place, b"" if change > 0 else None)
        if key.__class__ not in (str, bytes, int):
            for sample in samples_in(key):
                self._samples = self._samples or Counter()
                self._samples[sample] += change

    @property
    def _prefix(self) -> bytes:
        return b"" if self._rows is None else self._rows.prefix

    def _present_order(self) -> SortedMap:
        if self._order is not None:
            return self._order
        if self._rows is None or self._is_cleared:
            order = SortedMap()
        elif self._added or self._deleted:
            order = self._rows.data.draft([(self._rows.prefix, self._rows.prefix + _LAST)])
        else:
            return self._rows.data
        for place in (*self._deleted, *self._touched):
            order.set(self._prefix + place, b"" if place in self._touched else None)
        self._order = order
        return order

    def _places(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """It looks up each leaf anew, because the caller may change the table between two places."""
        prefix, added = self._prefix, len(self._added)
        start, stop = prefix + start, prefix + stop
        while start < stop:
            leaves = self._present_order().parts(start, stop, reverse=reverse)
            keys = next(leaves, _NO_LEAF)[0] or next(leaves, _NO_LEAF)[0]  # only the first one may have none
            if not keys:
                return
            start, stop = (start, keys[0]) if reverse else (keys[-1] + b"\0", stop)
            for key in keys[::-1] if reverse else keys:
                place = key[len(prefix) :]
                if place not in self._touched:
                    if self._stored(place) is not None:
                        yield place
                elif self._added.get(place, -1) < added:
                    yield place

    # A transaction calls these. They have no underscore only because Python has no "internal".

    @staticmethod
    def stored_at(rows: Rows, samples: Counter[Sample] | None = None) -> Table[Any, Any]:
        """The table with these stored rows. Not for users."""
        table: Table[Any, Any] = Table()
        table._rows, table._samples = rows, samples
        return table

    @staticmethod
    def prefix_of(table: Table[Any, Any]) -> bytes | None:
        """Where the stored rows are; None if there are none. Not for users."""
        return None if table._rows is None or table._is_cleared else table._rows.prefix

    @staticmethod
    def fault_of(table: Table[Any, Any]) -> str:
        """See `Rows.fault`. Such a table serves only for `as_dict`. Not for users."""
        return "" if table._rows is None else table._rows.fault

    @staticmethod
    def as_dict(table: Table[Any, Any]) -> dict[Any, Any]:
        """All rows, wherever they are. Raises SerializationError if two keys are now equal. Not for users."""
        rows: dict[Any, Any] = {}
        for key, value in filter(None, map(table._row, table._places(b"", _LAST))):
            if key in rows:
                raise SerializationError(f"two rows of a table now have the key {shown(key)}")
            rows[key] = value
        return rows

    @staticmethod
    def touched(table: Table[Any, Any]) -> Iterable[tuple[object, object]]:
        """The rows that were read or set. Not for users."""
        return table._touched.values()

    @staticmethod
    def is_used(table: Table[Any, Any]) -> bool:
        """Whether a row was read, set or deleted. Not for users."""
        return bool(table._touched or table._deleted or table._is_cleared)

    @staticmethod
    def samples_of(table: Table[Any, Any]) -> Counter[Sample] | None:
        """How often the keys have each sample. Not for users."""
        return table._samples and +table._samples

    @staticmethod
    def save(table: Table[Any, Any], prefix: bytes, encode: Callable[[object], bytes], writes: Writes) -> None:
        """Adds the writes that save a table under this prefix. Not for users."""
        if table._is_cleared and table._rows is not None and table._rows.data.first(prefix) is not None:
            writes.delete_prefix(prefix)
        for place in sorted(table._deleted):
            writes.keys[prefix + place] = None
        for place, (key, value) in table._touched.items():
            if (row := pack([encode(key), encode(value)])) != table._stored(place):
                writes.keys[prefix + place] = row


def split_row(row: bytes) -> list[bytes]:
    """The encoded key and value of a stored row."""
    return cast("list[bytes]", unpack(row))


def _differ(found: object, key: object) -> bool:
    """Whether two unequal keys with one place are two keys. Python finds some times of one moment unequal."""
    if isinstance(found, tuple) and isinstance(key, tuple):
        return any(map(_differ, cast("tuple[object, ...]", found), cast("tuple[object, ...]", key)))
    return found != key and (isinstance(found, Enum) or isinstance(key, Enum))


_ABSENT: Final = object()
_NO_LEAF: Final[tuple[list[bytes], list[bytes]]] = ([], [])
_LAST: Final = end_of(b"z")
"""Higher than every `sort_key`."""
