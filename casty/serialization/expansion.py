"""Rewrite an encoded value without tables and shared objects, for code that reads values without classes."""

from collections.abc import Callable
from itertools import repeat
from typing import Any

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.dataclass_codec import OPTIONAL
from casty.serialization.extensions import array_of
from casty.serialization.packing import (
    Extension,
    MakeMap,
    broken_rule,
    extension,
    has_form,
    map_of,
    pack,
    unpack_checked,
)
from casty.serialization.tables import RecordField, read_table, rows_of
from casty.serialization.value_limits import check_value


def expand(data: bytes, make_map: MakeMap = map_of) -> bytes:
    """Return an encoded value without tables and shared objects. Raise `SerializationError` if invalid."""
    return _Rewriter(make_map, unmarks=False).rewrite(data)


def plain_form(data: bytes) -> bytes:
    """Expand a value, and write its optional fields like other fields, for a node that reads neither form."""
    return _Rewriter(map_of, unmarks=True).rewrite(data)


class ExtensionBuilder:
    """Builds the rows of a table as the extension values that the table stands for."""

    def __init__(self, make_map: MakeMap, pack_body: Callable[[object], bytes] = pack) -> None:
        self.make_map = make_map
        self._pack = pack_body

    def records(self, name: str, fields: dict[str, RecordField], count: int) -> list[Extension]:
        return self.extensions(p.EXT_DATACLASS, [[name, row] for row in rows_of(fields, count)])

    def members(self, name: str, names: list[str]) -> list[Extension]:
        return self.extensions(p.EXT_MEMBER, [[name, each] for each in names])

    def extensions(self, code: int, bodies: list[Any]) -> list[Extension]:
        return list(map(extension, repeat(code), bodies if code in p.EXT_RAW else map(self._pack, bodies)))


class _Rewriter(ExtensionBuilder):
    """Rewrites one value, and each part of it that may hold a form to remove."""

    def __init__(self, make_map: MakeMap, *, unmarks: bool) -> None:
        super().__init__(make_map)
        self._unmarks = unmarks
        self._signs = [p.EXT_TABLE, p.EXT_SHARED, *(OPTIONAL.encode() if unmarks else b"")]
        self._has_changed = False

    def rewrite(self, data: bytes) -> bytes:
        if not self._may_change(data):
            return data
        try:
            check_value(data)
            value = self._read(data)
            return pack(value) if self._has_changed else data
        except SerializationError:
            raise
        except Exception as error:
            raise SerializationError(f"the value cannot be decoded: {broken_rule(error)[1]}") from error

    def records(self, name: str, fields: dict[str, RecordField], count: int) -> list[Extension]:
        bodies = [[name, self._fields(row)] for row in rows_of(fields, count)]
        return self.extensions(p.EXT_DATACLASS, bodies)

    def _may_change(self, data: bytes) -> bool:
        return any(sign in data for sign in self._signs)

    def _read(self, data: bytes) -> Any:
        return unpack_checked(data, self._extension, self.make_map)

    def _extension(self, code: int, body: bytes) -> object:
        if code == p.EXT_TABLE:
            self._has_changed = True
            return read_table(self, self._read(body))
        if code == p.EXT_SHARED:
            self._has_changed = True
            return array_of(self._read(body), int, object)[1]
        if code in p.EXT_RAW or code not in p.EXT_NAMES or not self._may_change(body):
            return extension(code, body)
        content = self._read(body)
        if code == p.EXT_DATACLASS and has_form(content, [(str, dict)]):
            content[1] = self._fields(content[1])
        return extension(code, pack(content))

    def _fields(self, fields: dict[Any, Any]) -> dict[Any, Any]:
        """Return a record's fields after rewriting the optional ones, whose bins hold further values."""
        rewritten: dict[Any, Any] = {}
        for key, value in fields.items():
            is_optional = type(key) is str and key.endswith(OPTIONAL) and type(value) is bytes
            if not is_optional or len(value) > p.OPTIONAL_BYTES_MAX:
                rewritten[key] = value
            elif self._unmarks:
                self._has_changed = True
                rewritten[key.removesuffix(OPTIONAL)] = self._read(value)
            elif not self._may_change(value):
                rewritten[key] = value
            elif len(data := pack(content := self._read(value))) <= p.OPTIONAL_BYTES_MAX:
                rewritten[key] = data
            else:  # only as a table was the default short enough to be marked
                rewritten[key.removesuffix(OPTIONAL)] = content
        return rewritten
