"""Lower many values together, as a column, so that the loops over them run in C. `tables` has the format.

A column of containers or records is split into columns of their contents. If msgpack can pack all of those as
they are, it can also pack the containers, and no table is written.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Flag
from functools import partial
from itertools import compress
from operator import itemgetter, length_hint, ne, not_
from typing import Any, Final

from casty.base import _protocol as p
from casty.serialization.command_fields import allowed_violations, command_checks
from casty.serialization.dataclass_codec import ABSENT, OPTIONAL, DataclassCodec, EnumCodec, may_differ
from casty.serialization.expansion import ExtensionBuilder
from casty.serialization.field_types import Check, field_checks
from casty.serialization.fields import (
    Field,
    describe,
    describe_in_command,
    is_mutable,
    may_have_other_attributes,
)
from casty.serialization.keys import TEXTS
from casty.serialization.lowering import Lowering
from casty.serialization.packing import extension
from casty.serialization.record_codecs import ConvertedCodec, PydanticCodec
from casty.serialization.records import LOOSE, UNSET
from casty.serialization.round_trip import PLAIN
from casty.serialization.tables import RECORD_DEPTH_MAX, UNION_COLUMNS_MAX, padding_for, read_table

type Column = list[Any]
type Write = Callable[[list[Any], int, int], Column | None]
"""Lowers values of one class, given the levels and columns of records around them, or declines with None."""

ROWS_MIN: Final = 6
"""Fewer values than this are quicker to lower one by one."""

SHALLOW_LEVELS: Final = 32
"""The depth up to which columns are used. A table can turn one level into seven, and the limit is 256."""

_UNCHECKED_ITEMS_MAX: Final = 1 << 16
_STR: Final = frozenset({str})


class ColumnWriter:
    """Lowers the large containers of an `Encoder`."""

    def __init__(self, encoder: Lowering) -> None:
        self.has_tables = False
        self._encoder = encoder
        self._padding = 0
        self._writers: dict[type, Write] = {list: self._lists, tuple: self._tuples, dict: self._dicts}

    def add_scalar(self, cls: type, code: int, body_of: Callable[[Any], object]) -> None:
        self._writers[cls] = partial(self._scalars, p.EXT_NAMES[code], body_of)

    def add_enum(self, cls: type, codec: EnumCodec) -> None:
        if not issubclass(cls, Flag):
            self._writers[cls] = partial(self._members, codec)

    def add_record(self, cls: type, codec: DataclassCodec) -> None:
        is_regular = not any(
            field.may_be_absent or field.stored_name.endswith(OPTIONAL) for field in describe(codec)
        )
        if is_regular and codec.cls is cls and not isinstance(codec, ConvertedCodec):
            self._writers[cls] = partial(self._records, codec)

    def lower_list(self, items: list[Any], depth: int) -> object:
        start = self._padding
        column = self._column(items, depth + 1, 0)
        return column[1] if column[0] == "values" else self._table(start, ["list", [len(items)], column])

    def lower_tuple(self, items: tuple[Any, ...], depth: int) -> object:
        start = self._padding
        column = self._column([*items], depth + 2, 0)
        if column[0] == "values":
            return extension(p.EXT_TUPLE, self._encoder.pack(column[1]))
        self._padding += padding_for(1)
        return self._table(start, ["tuple", [len(items)], column])

    def lower_dict(self, value: dict[Any, Any], depth: int) -> object:
        start = self._padding
        keys = [*value]
        values = [*value.values()]
        key_column = self._column(keys, depth + 1, 0)
        self._encoder.check_keys(keys)
        value_column = self._column(values, depth + 1, 0)
        if key_column[1] is keys and value_column[1] is values:
            return value
        if key_column[0] == value_column[0] == "values":
            return map_of_lowered([*zip(key_column[1], value_column[1], strict=True)])
        return self._table(start, ["map", [len(keys)], key_column, value_column])

    def _table(self, start: int, column: Column) -> object:
        """Finish a table, whose columns have raised the count of padding from `start`."""
        body = [bytes(self._padding - start), column]
        self._padding = start
        if self._encoder.is_command:  # an implementation without tables may join later, and read the log
            return read_table(ExtensionBuilder(map_of_lowered, self._encoder.pack), body)
        self.has_tables = True
        return extension(p.EXT_TABLE, self._encoder.pack(body))

    def _column(self, items: list[Any], depth: int, records: int) -> Column:
        """Lower values that each lie inside `depth` levels, and inside `records` columns of records.

        The result is `["values", items]`, with that very list, if msgpack can pack the values as they are.
        """
        encoder = self._encoder
        kinds: set[type] = set(map(type, items))
        if depth > SHALLOW_LEVELS:
            encoder.descend(depth)
        if kinds <= PLAIN:
            size = 0 if kinds.isdisjoint(TEXTS) else sum(map(len if kinds <= TEXTS else length_hint, items))
            encoder.spend(len(items) + size)
            return ["values", items]
        column = None
        if len(items) >= ROWS_MIN and depth <= SHALLOW_LEVELS and not self._has_shared(items):
            if len(kinds) > 1:
                column = self._union(items, kinds, depth, records)
            else:
                encoder.meet(items[0])
                write = self._writers.get(kinds.pop())
                column = write and write(items, depth, records)
        return column or ["values", encoder.lower_each(items, depth)]

    def _has_shared(self, items: list[Any]) -> bool:
        shared = self._encoder.shared
        return bool(shared) and not shared.keys().isdisjoint(map(id, items))

    def _union(self, items: list[Any], kinds: set[type], depth: int, records: int) -> Column | None:
        """Lower values of several classes, in one column for each class and one for all scalars."""
        count = len(kinds - PLAIN) + (not kinds.isdisjoint(PLAIN))
        if count > UNION_COLUMNS_MAX or len(items) < ROWS_MIN * count:
            return None
        types: list[type] = list(map(type, items))
        # The tags follow the order of the values, so that equal values have equal bytes.
        others = [kind for kind in dict.fromkeys(types) if kind not in PLAIN]
        tag_of = dict.fromkeys(PLAIN, len(others)) | {kind: tag for tag, kind in enumerate(others)}
        return self._split(items, bytes(map(tag_of.__getitem__, types)), count, depth, records)

    def _split_by_default(
        self, items: list[Any], flags: list[bool], forms: list[bytes], depth: int, records: int
    ) -> Column | None:
        """Lower records in one column for each form of a default. `forms` has those of the flagged rows."""
        tag_of = {form: tag for tag, form in enumerate(dict.fromkeys(forms))}
        if len(tag_of) > UNION_COLUMNS_MAX:
            return None
        flagged = map(tag_of.__getitem__, forms)
        tags = bytes(next(flagged) if flag else 0 for flag in flags)
        return self._split(items, tags, len(tag_of), depth, records)

    def _split(self, items: list[Any], tags: bytes, count: int, depth: int, records: int) -> Column:
        """Lower each value in the one of `count` columns that its tag names."""
        selectors = (tags.translate(bytes(tag) + b"\x01" + bytes(255 - tag)) for tag in range(count))
        parts = [list(compress(items, selector)) for selector in selectors]
        columns = [self._column(part, depth, records) for part in parts]
        return ["values", items] if _are_unchanged(parts, columns) else ["union", [*tags], columns]

    def _sizes(self, containers: list[Any]) -> list[int] | None:
        """Return the sizes of containers, or None if their contents must not be gathered in one column."""
        sizes = list(map(len, containers))
        total = sum(sizes)
        # Gathering the items of a container that holds itself would multiply them at every level.
        if total > _UNCHECKED_ITEMS_MAX and len(set(map(id, containers))) < len(containers):
            return None
        self._encoder.spend(len(containers))
        return sizes

    def _lists(self, lists: list[Any], depth: int, records: int) -> Column | None:
        sizes = self._sizes(lists)
        if sizes is None:
            return None
        self._encoder.mutables.extend(lists)
        items = _joined(lists)
        column = self._column(items, depth + 1, records)
        return ["values", lists] if column[1] is items else ["list", sizes, column]

    def _tuples(self, tuples: list[Any], depth: int, records: int) -> Column | None:
        sizes = self._sizes(tuples)
        if sizes is None:
            return None
        self._padding += padding_for(len(tuples))
        return ["tuple", sizes, self._column(_joined(tuples), depth + 2, records)]

    def _dicts(self, dicts: list[Any], depth: int, records: int) -> Column | None:
        sizes = self._sizes(dicts)
        if sizes is None:
            return None
        self._encoder.mutables.extend(dicts)
        keys = _joined(dicts)
        has_names = _STR.issuperset(map(type, keys))
        count = len(dicts)
        width = sizes[0]
        names = keys[:width]
        if has_names and 0 < width <= count == sizes.count(width) and keys == names * count:
            self._encoder.spend(count * sum(map(len, names)))
            parts = [list(map(itemgetter(name), dicts)) for name in names]
            columns = [self._column(part, depth + 1, records) for part in parts]
            if _are_unchanged(parts, columns):
                return ["values", dicts]
            self._padding += padding_for(count, names)
            return ["rows", names, columns]
        values = _joined(map(dict[Any, Any].values, dicts))
        columns = [self._column(part, depth + 1, records) for part in (keys, values)]
        if not has_names:
            for each in dicts:
                self._encoder.check_keys(each)
        return ["values", dicts] if _are_unchanged([keys, values], columns) else ["map", sizes, *columns]

    def _scalars(
        self, kind: str, body_of: Callable[[Any], object], items: list[Any], depth: int, records: int
    ) -> Column | None:
        # Only a Decimal can be large, and its size in memory shows that before it is converted.
        cls = items[0].__class__
        self._encoder.spend(len(items) + sum(map(cls.__sizeof__, items)) - len(items) * cls.__basicsize__)
        self._padding += padding_for(len(items))
        return [kind, list(map(body_of, items))]

    def _members(self, codec: EnumCodec, members: list[Any], depth: int, records: int) -> Column | None:
        ids = list(map(id, members))
        name_of = {key: codec.name_of(member) for key, member in dict(zip(ids, members, strict=True)).items()}
        if None in name_of.values():
            return None
        self._encoder.spend(len(members) * len(codec.name))
        self._padding += padding_for(len(members), [codec.name])
        return ["member", codec.name, list(map(name_of.__getitem__, ids))]

    def _records(self, codec: DataclassCodec, items: list[Any], depth: int, records: int) -> Column | None:
        """Lower records of one class, unless one of them needs the rare steps of the generated function."""
        encoder = self._encoder
        if records == RECORD_DEPTH_MAX or codec.other_slots:
            return None
        if may_have_other_attributes(codec) and codec.names.union(*map(vars, items)) != codec.names:
            return None
        parts = codec.columns_of(items)
        if parts is None:
            return None
        fields = list(zip((describe_in_command if encoder.is_command else describe)(codec), parts, strict=True))
        if encoder.is_stored and not _fit_annotations(fields, field_checks(codec)):
            return None
        marks = [self._mark_defaults(field, part) for field, part in fields]
        for (field, part), flags in zip(fields, marks, strict=True):
            # Equal values can have different bytes, as 0.0 and -0.0 or two shared objects do, but a column has
            # only one default. The other rows would lose their mark, which an old version needs to skip them.
            if encoder.shared and encoder.holds_shared(compress(part, flags)):
                return None
            if field.packed_default is None and any(flags):
                forms = encoder.predict_defaults(compress(part, flags))
                if len(set(forms)) > 1:
                    return self._split_by_default(items, flags, forms, depth, records)
        if not codec.round_trips:
            encoder.to_try.add(object)
        if encoder.is_stored and is_mutable(codec):
            encoder.mutables.extend(items)
        if isinstance(codec, PydanticCodec):
            encoder.models.extend(items)
        names = [codec.name, *(field.stored_name for field, _ in fields)]
        encoder.spend(len(items) * sum(map(len, names)))
        lowered = [
            self._field(field, part, flags, depth + 3, records + 1)
            for (field, part), flags in zip(fields, marks, strict=True)
        ]
        if isinstance(codec, PydanticCodec) and (unset := codec.unset_in_each(items)):
            names.append(UNSET)
            lowered.append([UNSET, ["values", unset]])
        # Only lowering has a budget. Before it, the check could walk a value with shared parts for hours.
        if encoder.is_command and not _fit_annotations(fields, command_checks(codec)):
            names.append(LOOSE)
            lowered.append([LOOSE, ["values", [allowed_violations(codec, item) for item in items]]])
        self._padding += padding_for(len(items), names)
        return ["dataclass", codec.name, lowered]

    def _mark_defaults(self, field: Field, values: list[Any]) -> list[bool]:
        """Return whether each value is the field's default, or an empty list if none can count as one."""
        default = field.default
        if default is ABSENT:
            return []
        kind = type(default)
        differs = may_differ if field.packed_default is None else ne  # `!=` raises for a numpy array
        return [type(each) is kind and not differs(each, default) for each in values]

    def _field(
        self, field: Field, values: list[Any], flags: list[bool], depth: int, records: int
    ) -> list[object]:
        """Lower one field of many records. `flags` marks the rows that have its default (COMMIT-8)."""
        data = field.packed_default
        if data is None and any(flags):
            packed = [self._encoder.pack_default(value, depth) for value in compress(values, flags)]
            data = packed[0]
            if packed.count(data) < len(packed):  # some hold shared objects, which no other row may get
                is_same = map(data.__eq__, packed)
                flags = [flag and next(is_same) for flag in flags]
        if data is None or len(data) > p.OPTIONAL_BYTES_MAX or not any(flags):
            return [field.stored_name, self._column(values, depth, records)]
        if field.has_empty_default:
            self._encoder.mutables.extend(compress(values, flags))
        self._padding += sum(flags) * len(data)
        others = list(compress(values, map(not_, flags)))
        return [field.stored_name, self._column(others, depth, records), data, flags]


def map_of_lowered(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Build a dict whose keys have been lowered. Raise `ValueError` if two of them have become equal."""
    lowered = dict(pairs)
    if len(lowered) < len(pairs):
        raise ValueError(f"two of the collection's {len(pairs):,} keys or elements are equal")
    return lowered


def _fit_annotations(fields: list[tuple[Field, list[Any]]], checks: Mapping[str, Check]) -> bool:
    return all(checks[field.name].fits_all(values) for field, values in fields if field.name in checks)


def _joined(containers: Iterable[Iterable[Any]]) -> list[Any]:
    joined: list[Any] = []
    any(map(joined.extend, containers))  # the loop runs in C
    return joined


def _are_unchanged(parts: list[list[Any]], columns: list[Column]) -> bool:
    return all(column[1] is part for part, column in zip(parts, columns, strict=True))
