"""`Table`: the part of a replicated actor's state that grows. Its rows are read and saved one by one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from datetime import date, datetime, timedelta
from enum import Enum
from heapq import merge
from typing import Any, Final, NamedTuple, NoReturn, cast
from uuid import UUID

from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.replicated.store import Writes
from casty.values.packing import pack, unpack


class Rows(NamedTuple):
    """Where the stored rows of a table are."""

    data: SortedMap
    prefix: bytes
    decode: Callable[[bytes], Any]


class Table[K, V](MutableMapping[K, V]):
    """A mapping for an attribute of a replicated actor. A message pays only for the rows that it touches.

    A row that was read and changed in place is saved. Iteration is in the order of the keys, and rows may be
    changed or deleted meanwhile. `clear()`, and moving the table to another attribute, cost one operation.

    Keys are str, bytes, int, UUID, date, datetime, None, enums with such values, and tuples of all these. Other
    keys raise TypeError. Values are what a message may contain. A table must be an attribute itself: it cannot
    be a part of a value or a reply (ACTOR-59).
    """

    __slots__ = ("__orig_class__", "_deleted", "_ends", "_is_cleared", "_rows", "_size", "_touched")

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None:
        self._rows: Rows | None = None
        self._is_cleared = False
        self._touched: dict[bytes, tuple[K, V]] = {}
        """The rows that were read or set, by `sort_key`."""
        self._deleted: set[bytes] = set()
        """Stored rows that are gone."""
        self._ends = [b"", _LAST]
        """The stored rows outside this range are deleted or touched. So emptying a table skips each once."""
        self._size: int | None = None
        """None until `len` asks for it, because it costs a lookup for each row that is set."""
        if items:
            self.update(items)

    def __getitem__(self, key: K) -> V:
        row = self._row(sort_key(key))
        if row is None:
            raise KeyError(key)
        return row[1]

    def __contains__(self, key: object) -> bool:
        place = sort_key(key)
        return place in self._touched or self._stored(place) is not None

    def __setitem__(self, key: K, value: V) -> None:
        place = sort_key(key)
        if self._size is not None and place not in self._touched and self._stored(place) is None:
            self._size += 1
        self._touched[place] = key, value
        self._deleted.discard(place)

    def __delitem__(self, key: K) -> None:
        place = sort_key(key)
        is_stored = self._stored(place) is not None
        if self._touched.pop(place, None) is None and not is_stored:
            raise KeyError(key)
        if is_stored:
            self._deleted.add(place)
        if self._size is not None:
            self._size -= 1

    def __len__(self) -> int:
        if self._size is None:
            stored = 0 if self._rows is None or self._is_cleared else self._rows.data.count(self._rows.prefix)
            added = sum(self._stored(place) is None for place in self._touched)
            self._size = stored - len(self._deleted) + added
        return self._size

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
        self._size = None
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

    def _key(self, place: bytes) -> K:
        if place in self._touched:
            return self._touched[place][0]
        row = self._stored(place)
        assert self._rows is not None, "the row is stored"
        assert row is not None, "`_places` has found it"
        key: K = self._rows.decode(split_row(row)[0])
        return key

    def _places(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        touched = sorted((place for place in self._touched if start <= place < stop), reverse=reverse)
        last = None
        for place in merge(touched, self._stored_places(start, stop, reverse), reverse=reverse):
            if place != last and (place in self._touched or self._stored(place) is not None):
                yield (last := place)

    def _stored_places(self, start: bytes, stop: bytes, reverse: bool) -> Iterator[bytes]:
        if self._rows is None or self._is_cleared:
            return
        data, prefix, _ = self._rows
        low, high = self._ends
        is_at_end = stop >= high if reverse else start <= low
        for key, _ in data.items(prefix + max(start, low), prefix + min(stop, high), reverse=reverse):
            place = key[len(prefix) :]
            is_at_end = is_at_end and place in self._deleted
            if is_at_end:
                self._ends[reverse] = place
            else:
                yield place

    # A transaction calls these. They have no underscore only because Python has no "internal".

    @staticmethod
    def stored_at(rows: Rows) -> Table[Any, Any]:
        """The table with these stored rows. Not for users."""
        table = Table[Any, Any]()
        table._rows = rows
        return table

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


def sort_key(key: object) -> bytes:
    """Bytes that are ordered as the keys are, and equal if the keys are (spec REPLICA-7). Raises TypeError."""
    match key:
        case Enum():
            return sort_key(key.value)
        case str():
            return b"s" + _terminated(key.encode(errors="surrogatepass"))
        case int():
            return b"i" + _integer(key)
        case UUID():
            return b"u" + key.bytes
        case tuple():
            return b"t" + b"".join(map(sort_key, cast("tuple[object, ...]", key))) + b"\0"
        case bytes():
            return b"b" + _terminated(key)
        case datetime():
            offset = key.utcoffset()
            since = key.replace(tzinfo=None) - datetime.min - (offset or timedelta())
            return (b"l" if offset is None else b"m") + _integer(since // timedelta(microseconds=1))
        case date():
            return b"d" + _integer(key.toordinal())
        case None:
            return b"a"
        case _:
            kinds = "str, bytes, int, UUID, date, datetime, None, an enum, or a tuple of these"
            raise TypeError(
                f"the key of a Table is {shown(key)}, of type {type(key).__name__}; expected {kinds}"
            )


def _terminated(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff") + b"\0\0"


def _integer(number: int) -> bytes:
    size = (abs(number).bit_length() + 7) // 8
    if size > _INTEGER_BYTES_MAX:
        raise TypeError(
            f"an integer in the key of a Table has {size:,} bytes; the limit is {_INTEGER_BYTES_MAX}"
        )
    if number < 0:
        return bytes((0x80 - size,)) + (number + (1 << 8 * size) - 1).to_bytes(size)
    return bytes((0x80 + size,)) + number.to_bytes(size)


_INTEGER_BYTES_MAX: Final = 127
_LAST: Final = end_of(b"z")
"""Higher than every `sort_key`."""
