"""Expands a table, which holds a list, tuple or map by columns, to the value that it means (VALUE-14).

A column is told by its parent how many rows it has. Each row either takes at least a byte of the table, or is
paid for with a byte of the table's padding before it is built. The work is therefore proportional to the size
of the table, whatever numbers it contains.
"""

from collections import Counter
from itertools import islice
from typing import Any, Final

from conformance import _protocol as protocol
from conformance.wire.extension import Dataclass, NamedMember, count_distinct, from_extension, is_hashable
from conformance.wire.msgpack_writer import is_list
from conformance.wire.problem import InvalidBodyError, short_description

DATACLASS_DEPTH_MAX: Final = 4
UNION_COLUMNS_MAX: Final = 256
CHARACTERS_PER_PADDING_BYTE: Final = 64

_BODY_KINDS: Final = ("datetime", "date", "time", "timedelta", "decimal", "uuid", "complex")
"""The kinds of column that hold the bodies of extension values."""
_CODES: Final = {name: code for code, name in protocol.EXT_NAMES.items()}


def expand(body: object) -> Any:
    """Return the value of a table with this decoded body. Raise `InvalidBodyError` if the table is invalid."""
    if not is_list(body) or len(body) != 2 or type(body[0]) is not bytes:
        raise InvalidBodyError("array [padding, column], padding a bin", short_description(body))
    padding, column = body
    kind, _ = _split(column)
    if kind not in ("list", "tuple", "map"):
        raise InvalidBodyError("an outermost column of the kind list, tuple or map", short_description(kind))
    return _Expander(len(padding)).rows(column, 1, 0)[0]


class _Expander:
    def __init__(self, padding: int) -> None:
        self._padding = padding
        self._spent = 0

    def rows(self, column: object, count: int, depth: int) -> list[Any]:
        """Return the `count` rows of a column that is inside `depth` dataclass columns."""
        kind, parts = _split(column)
        if count == 0 and kind != "values":
            raise InvalidBodyError("the kind values for a column without rows", short_description(kind))
        match kind, parts:
            case "values", [values]:
                return _array(values, count, "values")
            case "list", [sizes, items]:
                return _cut(self.rows(items, _total(sizes, count), depth), sizes)
            case "tuple", [sizes, items]:
                self._pay(count)
                return list(map(tuple, _cut(self.rows(items, _total(sizes, count), depth), sizes)))
            case "map", [sizes, keys, values]:
                total = _total(sizes, count)
                keys_by_row = _cut(self.rows(keys, total, depth), sizes)
                return list(map(_map, keys_by_row, _cut(self.rows(values, total, depth), sizes), strict=False))
            case "rows", [names, columns]:
                return self._maps_with_same_keys(names, columns, count, depth)
            case "dataclass", [str() as tag, fields] if is_list(fields):
                return self._records(tag, fields, count, depth + 1)
            case "member", [str() as tag, names]:
                self._pay_for_names([tag], count)
                return [NamedMember(tag, name) for name in _array(names, count, "names", str)]
            case "union", [tags, columns] if is_list(columns):
                return self._union(_array(tags, count, "tags", int), columns, depth)
            case _, [bodies] if kind in _BODY_KINDS:
                self._pay(count)
                return [from_extension(_CODES[kind], body) for body in _array(bodies, count, "bodies")]
            case _:
                got = f"the kind {short_description(kind)} and {len(parts):,} more items"
                raise InvalidBodyError("a column of a known kind, with the items of that kind", got)

    def _maps_with_same_keys(self, names: Any, columns: object, count: int, depth: int) -> list[Any]:
        if not is_list(names) or not names:
            raise InvalidBodyError("an array of at least one name", short_description(names))
        _check_names(names)
        self._pay_for_names(names, count)
        cells = [self.rows(column, count, depth) for column in _array(columns, len(names), "columns")]
        return [dict(zip(names, row, strict=True)) for row in zip(*cells, strict=True)]

    def _records(self, tag: str, fields: list[Any], count: int, depth: int) -> list[Any]:
        if depth > DATACLASS_DEPTH_MAX:
            raise InvalidBodyError(f"at most {DATACLASS_DEPTH_MAX} nested dataclass columns", str(depth))
        for field in fields:
            if not is_list(field) or len(field) not in (2, 4):
                expected = "fields [name, column] or [name, column, default, flags]"
                raise InvalidBodyError(expected, short_description(field))
        names = [field[0] for field in fields]
        _check_names(names)
        self._pay_for_names([tag, *names], count)
        records: list[dict[str, Any]] = [{} for _ in range(count)]
        for name, column, *optional in fields:
            if name.endswith("?"):
                raise InvalidBodyError("field names without a final ?", short_description(name))
            default, flags = self._defaults(optional, count)
            marked = f"{name}?"
            values = iter(self.rows(column, flags.count(False), depth))
            for record, is_default in zip(records, flags, strict=True):
                record[marked if is_default else name] = default if is_default else next(values)
        return [Dataclass(tag, record) for record in records]

    def _defaults(self, optional: list[Any], count: int) -> tuple[bytes, list[bool]]:
        """Return a field's encoded default, and for each row whether the field has that default."""
        if not optional:
            return b"", [False] * count
        default, flags = optional
        if type(default) is not bytes or len(default) > protocol.OPTIONAL_BYTES_MAX:
            expected = f"a default that is a bin of at most {protocol.OPTIONAL_BYTES_MAX:,} bytes"
            raise InvalidBodyError(expected, short_description(default))
        self._pay(len(default) * _array(flags, count, "flags", bool).count(True))
        return default, flags

    def _union(self, tags: list[int], columns: list[Any], depth: int) -> list[Any]:
        if not 2 <= len(columns) <= UNION_COLUMNS_MAX:
            raise InvalidBodyError(f"a union of 2 to {UNION_COLUMNS_MAX} columns", f"{len(columns):,}")
        counts = Counter(tags)
        if counts.keys() != set(range(len(columns))):
            got = f"{len(counts):,} different tags from {min(counts)} to {max(counts)}"
            raise InvalidBodyError(f"each tag from 0 to {len(columns) - 1}, and no other", got)
        rows = [iter(self.rows(column, counts[tag], depth)) for tag, column in enumerate(columns)]
        return [next(rows[tag]) for tag in tags]

    def _pay_for_names(self, names: list[str], count: int) -> None:
        """Spend the padding for `count` rows, each of which repeats these names."""
        self._pay(count * (1 + sum(map(len, names)) // CHARACTERS_PER_PADDING_BYTE))

    def _pay(self, size: int) -> None:
        self._spent += size
        if self._spent > self._padding:
            raise InvalidBodyError(f"at least {self._spent:,} bytes of padding", f"{self._padding:,}")


def _split(column: object) -> tuple[str, list[Any]]:
    """Return a column's kind and its other items."""
    if not is_list(column) or not column or type(column[0]) is not str:
        raise InvalidBodyError("a column, which is an array that begins with a str", short_description(column))
    return column[0], column[1:]


def _array(value: object, count: int, what: str, kind: type | None = None) -> list[Any]:
    """Return `value` after checking that it is a list of `count` items, all of the type `kind` if given."""
    if not is_list(value) or len(value) != count:
        got = f"{len(value):,}" if is_list(value) else short_description(value)
        raise InvalidBodyError(f"an array of {count:,} {what}", got)
    if kind is not None:
        for item in value:
            if type(item) is not kind:
                raise InvalidBodyError(f"{what} of the type {kind.__name__}", short_description(item))
    return value


def _total(sizes: object, count: int) -> int:
    """Return the sum of a column's `count` sizes."""
    numbers: list[int] = _array(sizes, count, "sizes", int)
    for size in numbers:
        if not 0 <= size < 1 << 64:
            raise InvalidBodyError("sizes from 0 to 2^64-1", short_description(size))
    return sum(numbers)


def _cut(rows: list[Any], sizes: list[int]) -> list[list[Any]]:
    rest = iter(rows)
    return [list(islice(rest, size)) for size in sizes]


def _check_names(names: list[Any]) -> None:
    if len(set(_array(names, len(names), "names", str))) != len(names):
        raise InvalidBodyError("distinct names", "one name twice")


def _map(keys: list[Any], values: list[Any]) -> dict[Any, Any]:
    for key in keys:
        if not is_hashable(key):
            raise InvalidBodyError(
                "keys that neither are nor contain a list, map or set", short_description(key)
            )
    if count_distinct(keys) != len(keys):
        raise InvalidBodyError("no duplicate keys", "one key twice")
    return dict(zip(keys, values, strict=True))
