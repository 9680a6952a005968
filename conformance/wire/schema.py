"""Reads a payload's fields and checks their types against `spec/wire.md` (PAYLOAD-1 to PAYLOAD-4)."""

from collections.abc import Callable, Mapping
from typing import Any

from conformance._protocol import NUMBER_MAX, SHAPES, STRUCT_FORMS, STRUCTS, Field
from conformance.wire.msgpack_reader import Node
from conformance.wire.problem import PayloadError, Stage, child_path, short_description
from conformance.wire.structs import Blocker, Boot, Configuration, Entry, Peer, Server
from conformance.wire.value import errors_in_ignored_value, unpack

BROKEN = sentinel("BROKEN")
"""The placeholder for the value of an invalid field."""

_RECORDS: Mapping[str, Callable[..., Server | Entry | Peer | Boot | Blocker]] = {
    "server": Server,
    "entry": Entry,
    "peer": Peer,
    "boot": Boot,
    "blocker": Blocker,
}


class Fields:
    """A reader for the fields of one payload, which collects its errors in `problems`."""

    def __init__(self, data: bytes, kind: str) -> None:
        self.problems: list[PayloadError] = []
        self.nodes: dict[str, Node] = {}
        """The parsed msgpack value of each field read so far, by path."""
        self.stage: Stage = "schema"
        """The decoding stage to which new errors are attributed."""
        self.data = data
        self._kind = kind

    def of_payload(self, root: Node, shape: str) -> dict[str, Any]:
        """Return the known fields of a payload of the message type `shape`, in the specification's order."""
        self.nodes[""] = root
        return self._map(root, SHAPES[shape], "")

    def value(self, node: Node, path: str) -> Any:
        """Decode `node` as a user value, reporting its errors under `path`."""
        self.nodes[path] = node
        return unpack(self.data, node, self.problems, self._kind, path)

    def configuration(self, root: Node, path: str) -> Configuration | None:
        """Decode `root` as a cluster configuration, or return None if it has errors."""
        before = len(self.problems)
        self.nodes[path] = root
        fields = self._map(root, STRUCTS["configuration"], path)
        whole = len(self.problems) == before
        return Configuration(*(fields[name] for name in Configuration._fields)) if whole else None

    def add(
        self, path: str, node: Node, rule: str, expected: str, got: str, *, code: str = "BAD_PAYLOAD"
    ) -> None:
        """Record that the value `node` at `path` breaks `rule`."""
        self.add_at(path, node.start, node.end, rule, expected, got, code=code)

    def add_at(
        self, path: str, start: int, end: int, rule: str, expected: str, got: str, *, code: str = "BAD_PAYLOAD"
    ) -> None:
        """Record that the bytes from `start` to `end` break `rule`."""
        problem = PayloadError(
            self.stage, code, rule, kind=self._kind, path=path, expected=expected, got=got, start=start, end=end
        )
        self.problems.append(problem)

    def _map(self, node: Node, fields: tuple[Field, ...], path: str) -> dict[str, Any]:
        if node.kind != "map":
            rule = "PAYLOAD-2" if path else "PAYLOAD-1"
            self.add(
                path, node, rule, f"a map of {', '.join(field.name for field in fields)}", describe_node(node)
            )
            return {}
        present = self._keys(node, path)
        known = {field.name for field in fields}
        for name, value in present.items():
            if name not in known and value.level:
                self._check_unknown_field(child_path(path, name), value)
        found: dict[str, Any] = {}
        for field in fields:
            here = child_path(path, field.name)
            if field.name in present:
                found[field.name] = self._field(present[field.name], field, here)
            elif not field.optional:
                self.add(here, node, "PAYLOAD-2", expectation(field), "no such field")
        return found

    def _keys(self, node: Node, path: str) -> Mapping[str, Node]:
        present: dict[str, Node] = {}
        for key, value in node.pairs:
            if isinstance(key.value, str):
                present[key.value] = value
            else:
                # Many msgpack parsers cannot represent an array or a map as a key.
                stage = self.stage
                self.stage = "msgpack" if key.kind in ("array", "map") else self.stage
                self.add(path, key, "PAYLOAD-1", "a str as a key", describe_node(key))
                self.stage = stage
        return present

    def _check_unknown_field(self, path: str, node: Node) -> None:
        """Check an unknown field, whose value is ignored but must obey the limits on keys and nesting."""
        stage = self.stage
        self.stage = "msgpack"
        for rule, at, expected in errors_in_ignored_value(self.data, node):
            self.add(path, at, rule, expected, describe_node(at))
        self.stage = stage

    def _field(self, node: Node, field: Field, path: str) -> Any:
        self.nodes[path] = node
        if field.kind == "value":
            return unpack(self.data, node, self.problems, self._kind, path)
        if field.kind.startswith("list<"):
            return self._list(node, Field(field.name, field.kind[5:-1]), path)
        if field.kind in STRUCTS:
            return self._struct(node, field.kind, path)
        if not _FITS[field.kind](node) or (field.choices and node.value not in field.choices):
            self.add(path, node, _rule(field, node), expectation(field), describe_node(node))
            return BROKEN
        return node.value

    def _list(self, node: Node, element: Field, path: str) -> Any:
        if node.kind != "array":
            self.add(path, node, "PAYLOAD-2", f"an array of {element.kind}", describe_node(node))
            return BROKEN
        return tuple(
            self._field(child, element, child_path(path, at)) for at, child in enumerate(node.children)
        )

    def _struct(self, node: Node, struct: str, path: str) -> Any:
        fields = STRUCTS[struct]
        if STRUCT_FORMS[struct] == "map":
            found = self._map(node, fields, path)
            values = [found.get(field.name, BROKEN) for field in fields]
        elif node.kind == "array" and len(node.children) == len(fields):
            pairs = zip(node.children, fields, strict=True)
            values = [self._field(child, field, child_path(path, field.name)) for child, field in pairs]
        else:
            names = ", ".join(field.name for field in fields)
            self.add(path, node, "PAYLOAD-2", f"an array [{names}]", describe_node(node))
            return BROKEN
        return BROKEN if BROKEN in values else _RECORDS[struct](*values)


def _is_int(node: Node, end: int) -> bool:
    return node.kind == "int" and isinstance(node.value, int) and 0 <= node.value <= end


_FITS: Mapping[str, Callable[[Node], bool]] = {
    "u63": lambda node: _is_int(node, NUMBER_MAX),
    "u64": lambda node: _is_int(node, (1 << 64) - 1),
    "bool": lambda node: node.kind == "bool",
    "str": lambda node: node.kind == "str",
    "bin": lambda node: node.kind == "bin",
    "bin16": lambda node: isinstance(node.value, bytes) and node.kind == "bin" and len(node.value) == 16,
}
_EXPECTED = {
    "u63": "an integer 0 … 2^63-1",
    "u64": "an integer 0 … 2^64-1",
    "bool": "true or false",
    "str": "a str",
    "bin": "a bin",
    "bin16": "a bin of 16 bytes",
    "value": "a value",
}


def expectation(field: Field) -> str:
    """Describe the values that a field allows, for an error message."""
    if field.choices:
        return "one of " + ", ".join(f'"{choice}"' for choice in field.choices)
    if field.kind.startswith("list<"):
        return f"an array of {field.kind[5:-1]}"
    return _EXPECTED.get(field.kind, f"a {field.kind}")


def _rule(field: Field, node: Node) -> str:
    if node.kind == "nil" or field.choices:
        return "PAYLOAD-2"
    return {"u63": "PAYLOAD-3", "u64": "PAYLOAD-3", "bool": "PAYLOAD-2"}.get(field.kind, "PAYLOAD-4")


def describe_node(node: Node) -> str:
    """Describe a parsed msgpack value in a few words, for an error message."""
    match node.kind:
        case "array":
            return f"an array of {len(node.children)}"
        case "map":
            return f"a map of {len(node.children) // 2}"
        case "ext":
            return f"extension value {node.code}"
        case _:
            return short_description(node.value)
