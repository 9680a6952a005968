"""Parses msgpack into a tree of values, each with its format and its position in the bytes.

The parser is strict: there must be exactly one value, all text must be UTF-8, and no length may exceed the
data. It does not recurse, and never allocates memory on the basis of a declared length. Extension bodies are
left as bytes, which a further call of `read` can parse.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from conformance._protocol import DEPTH_MAX
from conformance.wire.problem import Label, child_path

type Kind = Literal["nil", "bool", "int", "float", "str", "bin", "array", "map", "ext"]
type Scalar = bool | int | float | str | bytes | None


@dataclass(slots=True, eq=False)
class Node:
    """One parsed msgpack value, with its format and its range of bytes from `start` to `end`."""

    kind: Kind
    format: str
    start: int
    end: int
    level: int
    """The nesting level of an array, map or extension value, starting at 1 for the payload. It is 0 for a
    scalar.
    """
    value: Scalar = None
    """The value of a scalar."""
    children: Sequence[Node] = ()
    """The elements of an array, or the alternating keys and values of a map."""
    count: int = 0
    """The declared number of children, or of bytes in a string, binary or extension body."""
    code: int = 0
    """The code of an extension value."""

    @property
    def pairs(self) -> list[tuple[Node, Node]]:
        """The (key, value) pairs of a map."""
        return list(zip(self.children[::2], self.children[1::2], strict=True))

    @property
    def body_start(self) -> int:
        """The offset of the content of a str, a bin or an extension value."""
        return self.end - self.count


class PackedError(Exception):
    """The bytes are not exactly one valid msgpack value. `seen` is the part that was parsed, if any."""

    def __init__(
        self, rule: str, path: str, expected: str, got: str, start: int, end: int, seen: Node | None
    ) -> None:
        place = path or "payload"
        super().__init__(f"{place}: expected {expected}, got {got} (bytes {start} to {end}; {rule})")
        self.rule = rule
        self.path = path
        self.expected = expected
        self.got = got
        self.start = start
        self.end = end
        self.seen = seen


class TooDeep(PackedError):
    """The value is nested deeper than `DEPTH_MAX`."""


def read(data: bytes, start: int = 0, end: int | None = None, level: int = 0) -> Node:
    """Parse the single msgpack value that fills `data[start:end]`.

    `level` is the number of containers around the value, which count toward the nesting limit.

    Raises:
        PackedError: The bytes are not exactly one valid value.
    """
    return _Reader(data, start, len(data) if end is None else end, level).whole()


class _Format(NamedTuple):
    name: str
    kind: Kind
    length: int = 0
    """The size of a length field or a number in bytes."""
    fixed: int = 0
    """The value or length that the first byte itself encodes."""


class _Reader:
    def __init__(self, data: bytes, start: int, end: int, level: int) -> None:
        self._data = data
        self._start = self._at = start
        self._end = end
        self._level = level
        self._root: Node | None = None
        self._open: list[tuple[Node, list[Node]]] = []

    def whole(self) -> Node:
        root = self._root = self._next()
        while self._open:
            within, children = self._open[-1]
            if len(children) == within.count:
                within.end = self._at
                self._open.pop()
            else:
                children.append(self._next())
        if self._at != self._end:
            got = f"{self._end - self._at:,} bytes after it"
            raise self._error("FRAME-5", "exactly one value", got, self._at, self._end)
        return root

    def _next(self) -> Node:
        start = self._at
        if start >= self._end:
            raise self._ended("a value", start)
        self._at += 1
        form = _FORMATS[self._data[start]]
        if form is None:
            raise self._error("FRAME-5", "a value", "the reserved byte c1", start, start + 1)
        match form.kind:
            case "str" | "bin" | "ext":
                return self._bytes(form, start)
            case "int" | "float":
                number = self._number(form)
                return Node(form.kind, form.name, start, self._at, 0, number)
            case "nil":
                return Node("nil", form.name, start, self._at, 0)
            case "bool":
                return Node("bool", form.name, start, self._at, 0, bool(form.fixed))
            case "array" | "map":
                return self._container(form, start)

    def _number(self, form: _Format) -> int | float:
        if not form.length:
            return form.fixed
        data = self._take(form.length, f"the rest of a {form.name}")
        number: int | float = struct.unpack(_NUMBERS[form.name], data)[0]
        return number

    def _container(self, form: _Format, start: int) -> Node:
        count = self._length(form)
        values = count * (2 if form.kind == "map" else 1)
        left = self._end - self._at
        if values > left:
            what = f"{count:,} {'pairs' if form.kind == 'map' else 'elements'}"
            raise self._error("PAYLOAD-6", f"{what} as announced", f"{left:,} bytes for them", start, self._at)
        children: list[Node] = []
        node = Node(form.kind, form.name, start, self._at, self._deeper(start), None, children, values)
        self._open.append((node, children))
        return node

    def _bytes(self, form: _Format, start: int) -> Node:
        length = self._length(form)
        if form.kind == "ext":
            level = self._deeper(start)
            code = int.from_bytes(self._take(1, "the code of an extension value"), signed=True)
            if length > self._end - self._at:
                raise self._ended(f"a body of {length:,} bytes", start)
            self._at += length
            return Node("ext", form.name, start, self._at, level, None, (), length, code)
        if length > self._end - self._at:
            raise self._ended(f"a {form.kind} of {length:,} bytes", start)
        self._at += length
        body = self._data[self._at - length : self._at]
        if form.kind == "bin":
            return Node("bin", form.name, start, self._at, 0, body, (), length)
        try:
            return Node("str", form.name, start, self._at, 0, body.decode(), (), length)
        except UnicodeDecodeError as error:
            got = f"{body[error.start : error.end].hex(' ')} ({error.reason})"
            first = self._at - length + error.start
            last = self._at - length + error.end
            raise self._error("PAYLOAD-4", "a UTF-8 str", got, first, last) from None

    def _length(self, form: _Format) -> int:
        if not form.length:
            return form.fixed
        return int.from_bytes(self._take(form.length, f"the length of a {form.kind}"))

    def _deeper(self, start: int) -> int:
        level = self._level + len(self._open) + 1
        if level > DEPTH_MAX:
            expected = f"at most {DEPTH_MAX} levels"
            raise self._error("PAYLOAD-6", expected, f"level {level}", start, start + 1, TooDeep)
        return level

    def _take(self, length: int, what: str) -> bytes:
        start = self._at
        if length > self._end - start:
            raise self._ended(what, start)
        self._at += length
        return self._data[start : self._at]

    def _ended(self, expected: str, since: int) -> PackedError:
        left = self._end - self._at
        got = f"only {left:,} remaining bytes" if left else "the end"
        return self._error(
            "PAYLOAD-6" if self._at > self._start else "FRAME-5", expected, got, since, self._end
        )

    def _error(
        self, rule: str, expected: str, got: str, start: int, end: int, error: type[PackedError] = PackedError
    ) -> PackedError:
        path = ""
        for depth, (node, children) in enumerate(self._open, 1):
            node.end = end
            path = child_path(path, _label(node, len(children) - (depth < len(self._open))))
        return error(rule, path, expected, got, start, end, self._root)


def _label(node: Node, at: int) -> Label:
    """Return the path component for child number `at` of a partly parsed array or map."""
    if node.kind == "array":
        return at
    return key_label(node.children[at - 1]) if at % 2 else f"(key {at // 2})"


def key_label(key: Node) -> str:
    """Return the path component that names a map key in error messages."""
    if key.kind == "str":
        return str(key.value)
    return f"({key.value!r})" if key.kind not in ("array", "map", "ext") else f"({key.kind})"


def _formats() -> list[_Format | None]:
    """Return the msgpack formats indexed by their first byte, with None for the reserved byte c1."""
    table: list[_Format | None] = [None] * 256
    for first in range(0x80):
        table[first] = _Format("positive fixint", "int", fixed=first)
        table[first + 0x80] = _Format("negative fixint", "int", fixed=first - 0x80)
    for low in range(0x10):
        table[0x80 + low] = _Format("fixmap", "map", fixed=low)
        table[0x90 + low] = _Format("fixarray", "array", fixed=low)
    for low in range(0x20):
        table[0xA0 + low] = _Format("fixstr", "str", fixed=low)
    table[0xC0:0xC4] = [_Format("nil", "nil"), None, _Format("false", "bool"), _Format("true", "bool", fixed=1)]
    for power in range(3):
        bits = 8 << power
        table[0xC4 + power] = _Format(f"bin {bits}", "bin", 1 << power)
        table[0xC7 + power] = _Format(f"ext {bits}", "ext", 1 << power)
        table[0xD9 + power] = _Format(f"str {bits}", "str", 1 << power)
    for power in range(4):
        table[0xCC + power] = _Format(f"uint {8 << power}", "int", 1 << power)
        table[0xD0 + power] = _Format(f"int {8 << power}", "int", 1 << power)
    for power in range(5):
        table[0xD4 + power] = _Format(f"fixext {1 << power}", "ext", fixed=1 << power)
    for power in range(2):
        table[0xCA + power] = _Format(f"float {32 << power}", "float", 4 << power)
        table[0xDC + power] = _Format(f"array {16 << power}", "array", 2 << power)
        table[0xDE + power] = _Format(f"map {16 << power}", "map", 2 << power)
    return table


_FORMATS = _formats()
_NUMBERS = {
    **{f"uint {8 << power}": ">" + "BHIQ"[power] for power in range(4)},
    **{f"int {8 << power}": ">" + "bhiq"[power] for power in range(4)},
    "float 32": ">f",
    "float 64": ">d",
}
