"""Encodes and decodes user values (VALUE-1), without the classes of any application.

| on the wire | here |
|---|---|
| nil, bool, integer, bigint, float, str, bin, array, map | None, bool, int, float, str, bytes, list, dict |
| tuple, set, frozenset, complex | themselves |
| deque, defaultdict, counter | `Collection`: the code and the body |
| date, timedelta, decimal, uuid | `datetime.date`, `datetime.timedelta`, `decimal.Decimal`, `uuid.UUID` |
| datetime, time | `DateTime`, `Time`: their text, so that no time zone data is needed |
| dataclass, enum, ref | `Dataclass`, `EnumMember` or `NamedMember`, `Ref` |
| table | the list, tuple or map that it means |
| shared | `Shared`, in stored values only |

The decoder never looks up or constructs a type that a peer names (VALUE-2). As map keys and set elements, 1,
1.0 and true are equal, so a value with two of them is rejected (VALUE-6).
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from conformance._protocol import DEPTH_MAX, EXT_NAMES, EXT_RAW, EXT_SHARED, EXT_TABLE
from conformance.wire import msgpack_writer, table
from conformance.wire.date_time import DateTime, Time
from conformance.wire.extension import (
    Dataclass,
    EnumMember,
    Ref,
    count_distinct,
    from_extension,
    is_hashable,
    to_extension,
)
from conformance.wire.msgpack_reader import Node, PackedError, TooDeep, key_label, read
from conformance.wire.problem import (
    InvalidBodyError,
    Label,
    PayloadError,
    child_path,
    concatenate_paths,
    short_description,
)

__all__ = [
    "Dataclass",
    "DateTime",
    "EnumMember",
    "Ref",
    "Time",
    "pack",
    "short_description",
    "unpack",
    "value_in",
]


def pack(value: Any) -> bytes:
    """Encode a user value in canonical form. It may contain `Raw`, `Pairs` and `Ext` at any depth.

    Raises:
        TypeError: A value has an unsupported type.
        ValueError: A value is out of range, such as a string with a lone surrogate.
    """
    return msgpack_writer.pack(value, to_extension)


def unpack(
    data: bytes,
    node: Node,
    problems: list[PayloadError],
    kind: str = "",
    path: str = "",
    *,
    allows_shared: bool = False,
) -> Any:
    """Convert a parsed msgpack value to a user value, without recursion, so deep nesting is safe.

    Args:
        data: The bytes from which `node` was parsed.
        node: The value to convert.
        problems: A list to which errors are appended. If any are, the result is meaningless.
        kind: The message type to name in errors.
        path: The path of the value in its message, which prefixes the paths in errors.
        allows_shared: Whether the value may contain shared objects, as only stored attributes do (VALUE-16).
    """
    decoder = _ValueDecoder(data, problems, kind, path, allows_shared)
    root = _Step(node)
    steps = list(decoder.expanded(root))
    for step in reversed(steps):  # children come after their parents in this list, and are built first
        step.value = decoder.value_of(step)
    return root.value


def value_in(data: bytes) -> Any:
    """Decode the single user value in `data`. Raise `PackedError` if it is not valid msgpack."""
    return unpack(data, read(data), [], allows_shared=True)


_BROKEN = sentinel("_BROKEN")
"""The placeholder for an invalid part of a value, which keeps its parent from reporting a second error."""


@dataclass(slots=True, eq=False)
class _Step:
    """An array, map or extension value that is being decoded, with its position in the tree."""

    node: Node
    parent: _Step | None = None
    label: Label | None = None
    nested: Sequence[_Step] = ()
    """The children that are themselves arrays, maps or extension values."""
    value: Any = _BROKEN


def _is_packed(code: int) -> bool:
    """Return whether the body of an extension with this code is msgpack rather than raw bytes."""
    return code in EXT_NAMES and code not in EXT_RAW


def errors_in_ignored_value(data: bytes, node: Node) -> Iterator[tuple[str, Node, str]]:
    """Yield the rule, node and expectation for each error in an ignored value, such as an unknown field.

    Only the types of map keys (PAYLOAD-1) and the nesting depth (PAYLOAD-6) are checked, also inside
    extensions.
    """
    todo = [node]
    while todo:
        at = todo.pop()
        todo += at.children
        if at.kind == "map":
            for key, _ in at.pairs:
                if key.kind in ("array", "map"):
                    yield "PAYLOAD-1", key, "a key that is not an array or map"
        if at.kind == "ext" and _is_packed(at.code):
            try:
                todo.append(read(data, at.body_start, at.end, at.level))
            except TooDeep:
                yield "PAYLOAD-6", at, f"at most {DEPTH_MAX} levels"
            except PackedError:
                pass  # the content of an unknown field does not matter


class _ValueDecoder:
    def __init__(
        self, data: bytes, problems: list[PayloadError], kind: str, path: str, allows_shared: bool
    ) -> None:
        self._allows_shared = allows_shared
        self._data = data
        self._problems = problems
        self._kind = kind
        self._path = path

    def expanded(self, root: _Step) -> Iterator[_Step]:
        """Yield all arrays, maps and extension values in the tree, parents before their children."""
        todo = [root]
        while todo:
            step = todo.pop()
            step.nested = list(self._nested(step))
            todo += step.nested
            yield step

    def _nested(self, step: _Step) -> Iterator[_Step]:
        node = step.node
        match node.kind:
            case "array":
                for at, child in enumerate(node.children):
                    if child.level:
                        yield _Step(child, step, at)
            case "map":
                for at, (key, value) in enumerate(node.pairs):
                    if key.level:
                        yield _Step(key, step, f"(key {at})")
                    if value.level:
                        yield _Step(value, step, key_label(key))
            case "ext" if _is_packed(node.code):
                try:
                    body = read(self._data, node.body_start, node.end, node.level)
                except PackedError as error:
                    self._add_unreadable(step, error)
                else:
                    yield _Step(body, step)
            case _:
                return

    def value_of(self, step: _Step) -> Any:
        node = step.node
        if any(child.value is _BROKEN for child in step.nested):
            return _BROKEN
        if node.kind == "ext":
            return self._extension(step)
        nested = iter(step.nested)
        values = [next(nested).value if child.level else child.value for child in node.children]
        match node.kind:
            case "array":
                return values
            case "map":
                return self._map(step, values)
            case _:
                return node.value

    def _map(self, step: _Step, values: list[Any]) -> Any:
        keys = {id(key) for key, _ in step.node.pairs}
        for child in step.nested:
            if id(child.node) in keys and not is_hashable(child.value):
                expected = "a key that neither is nor contains a list, map or set"
                self._add(child, "BAD_MESSAGE", "VALUE-1", expected, short_description(child.value))
                return _BROKEN
        others = [key for key in values[::2] if type(key) is not str and type(key) is not bytes]
        if count_distinct(others) != len(others):
            self._add(step, "BAD_MESSAGE", "VALUE-6", "no duplicate keys", "one that is")
            return _BROKEN
        return dict(zip(values[::2], values[1::2], strict=True))

    def _extension(self, step: _Step) -> Any:
        node = step.node
        if not step.nested and _is_packed(node.code):
            return _BROKEN  # the error in its body is already reported
        if node.code == EXT_SHARED and not self._allows_shared:
            self._add(step, "BAD_MESSAGE", "VALUE-16", "no shared object outside stored attributes", "one")
            return _BROKEN
        body = step.nested[0].value if step.nested else self._data[node.body_start : node.end]
        try:
            return table.expand(body) if node.code == EXT_TABLE else from_extension(node.code, body)
        except InvalidBodyError as error:
            name = EXT_NAMES.get(node.code)
            expected = f"{name} with {error.expected}" if name else error.expected
            rule = "VALUE-14" if node.code == EXT_TABLE else "VALUE-4"
            self._add(step, "BAD_MESSAGE", rule, expected, error.got)
            return _BROKEN

    def _add(self, step: _Step, code: str, rule: str, expected: str, got: str) -> None:
        error = PayloadError(
            "value",
            code,
            rule,
            kind=self._kind,
            path=self._path_of(step),
            expected=expected,
            got=got,
            start=step.node.start,
            end=step.node.end,
        )
        self._problems.append(error)

    def _add_unreadable(self, step: _Step, error: PackedError) -> None:
        deep = isinstance(error, TooDeep)
        problem = PayloadError(
            "msgpack" if deep else "value",
            "BAD_PAYLOAD" if deep else "BAD_MESSAGE",
            error.rule if deep else "VALUE-4",
            kind=self._kind,
            path=concatenate_paths(self._path_of(step), error.path),
            expected=error.expected,
            got=error.got,
            start=error.start,
            end=error.end,
        )
        self._problems.append(problem)

    def _path_of(self, step: _Step) -> str:
        labels: list[Label] = []
        at: _Step | None = step
        while at is not None:
            if at.label is not None:
                labels.append(at.label)
            at = at.parent
        path = self._path
        for label in reversed(labels):
            path = child_path(path, label)
        return path
