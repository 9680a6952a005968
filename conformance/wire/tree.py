"""Lists the fields of a frame with their positions in the bytes."""

from collections.abc import Iterator
from typing import NamedTuple

from conformance._protocol import EXT_NAMES, EXT_RAW, SHAPES, STRUCT_FORMS, STRUCTS, TYPE_NAMES, Field
from conformance.wire.batch import is_batch
from conformance.wire.examine import examine
from conformance.wire.frame import Frame
from conformance.wire.msgpack_reader import Node, PackedError, key_label, read
from conformance.wire.problem import Label, child_path
from conformance.wire.schema import describe_node


class Line(NamedTuple):
    """One part of a frame: its bytes from `start` to `end`, the path of the field, and its value as text."""

    start: int
    end: int
    path: str
    """The path of the field, such as ``entries[2].term``. It is empty for the whole payload."""
    depth: int
    """The indentation: 0 for the parts of the frame, 1 for the fields of the payload, and so on."""
    format: str
    """The type in the layout or the msgpack format: ``u8``, ``fixstr``, ``uint 64`` …"""
    text: str

    def __str__(self) -> str:
        place = f"{self.start:04x}+{self.end - self.start:<5}"
        return f"{place} {'  ' * self.depth}{self.path or 'payload'} = {self.text}  ({self.format})"


class _Item(NamedTuple):
    node: Node
    path: str
    depth: int
    kind: str
    """The field's type or struct name in the specification's tables. It is empty for unknown fields."""


def tree(frame: Frame) -> list[Line]:
    """Return one `Line` for each field of a frame, in byte order, omitting unreadable parts."""
    return [*_head(frame), *_payload(frame)]


def _head(frame: Frame) -> Iterator[Line]:
    name_end = 3 + len(frame.name)
    name = TYPE_NAMES.get(frame.type, "of no known type")
    yield Line(0, 1, "type", 0, "u8", f"{frame.type} {name}")
    yield Line(1, 3, "name_length", 0, "u16", f"{len(frame.name)}")
    if frame.name:
        yield Line(3, name_end, "name", 0, "utf8", repr(frame.name.decode(errors="backslashreplace")))
    yield Line(name_end, frame.payload_start, "payload_length", 0, "u32", f"{len(frame.payload)}")


def _payload(frame: Frame) -> Iterator[Line]:
    found = examine(frame, None)
    if found.root is None:
        return
    data = frame.encode()
    is_value = found.kind == "ACTOR_MSG"
    todo = [_Item(found.root, "message" if is_value else "", 0, "value" if is_value else found.kind)]
    while todo:
        item = todo.pop()
        node = item.node
        yield Line(node.start, node.end, item.path, item.depth, node.format, _text(node))
        todo.extend(reversed(list(_parts(data, item))))


def _text(node: Node) -> str:
    if node.kind == "ext":
        name = EXT_NAMES.get(node.code, "of no known code")
        return f"extension {node.code}: {name}, a body of {node.count:,} bytes"
    return describe_node(node)


def _parts(data: bytes, item: _Item) -> Iterator[_Item]:
    node = item.node
    match node.kind:
        case "map":
            fields = {field.name: field.kind for field in _fields(item.kind)}
            fallback = "value" if item.kind == "value" else ""
            for key, value in zip(node.children[::2], node.children[1::2], strict=False):
                label = key_label(key)
                kind = fields.get(label, fallback)
                if kind == "bin":
                    kind = _kind_of_bin(item.kind, node, label)
                yield _Item(value, child_path(item.path, label), item.depth + 1, kind)
        case "array":
            for at, child in enumerate(node.children):
                step, kind = _element(item.kind, at)
                yield _Item(child, child_path(item.path, step), item.depth + 1, kind)
        case "ext" if item.kind == "value" and node.code in EXT_NAMES and node.code not in EXT_RAW:
            yield from _body(data, node.body_start, node.end, item, "value")
        case "bin" if item.kind == "configuration":
            yield from _body(data, node.body_start, node.end, item, "configuration")
        case "bin" if item.kind == "command" and is_batch(data[node.body_start : node.end]):
            yield from _body(data, node.body_start + 1, node.end, item, "batch")
        case _:
            return


def _fields(kind: str) -> tuple[Field, ...]:
    return SHAPES.get(kind) or STRUCTS.get(kind, ())


def _kind_of_bin(parent: str, node: Node, field: Label) -> str:
    """Return what a binary field holds: "configuration", "command", or "bin" for opaque bytes."""
    if parent != "entry":
        return "configuration" if field == "configuration" else "bin"
    entry = {
        key.value: value.value for key, value in zip(node.children[::2], node.children[1::2], strict=False)
    }
    kind = entry.get("kind")
    return "configuration" if kind == "members" else "command" if kind == "command" else "bin"


def _element(kind: str, at: int) -> tuple[Label, str]:
    if kind.startswith("list<"):
        return at, kind[5:-1]
    if STRUCT_FORMS.get(kind) == "array" and at < len(STRUCTS[kind]):
        field = STRUCTS[kind][at]
        return field.name, field.kind
    return at, "value" if kind == "value" else ""


def _body(data: bytes, start: int, end: int, item: _Item, kind: str) -> Iterator[_Item]:
    try:
        body = read(data, start, end, item.node.level)
    except PackedError as error:
        if error.seen is None:
            return
        body = error.seen
    # The body has no path step: its parts use the path of the extension value.
    yield from _parts(data, _Item(body, item.path, item.depth, kind)) if body.children else ()
