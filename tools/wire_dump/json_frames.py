"""Converts frames to JSON and back, in the format of the golden vectors (`spec/vectors/README.md`)."""

import math
from collections.abc import Callable
from typing import Any, Final

from conformance._protocol import EXT_NAMES, EXT_RAW, TYPE_NAMES
from conformance.wire.describe import value_text
from conformance.wire.extension import Collection, Dataclass, EnumMember, NamedMember, Shared
from conformance.wire.frame import Frame
from conformance.wire.msgpack_reader import Node, PackedError, read
from conformance.wire.msgpack_writer import Ext, Pairs, Raw, is_dict, is_list, is_set, is_tuple, pack
from wire_dump.errors import JsonError
from wire_dump.read.requests import collection_items, decode_fields

EXACT_MAX: Final = 1 << 53
"""The largest integer written as a JSON number. Many parsers round larger ones."""
LEVELS_MAX: Final = 128
"""The maximum nesting depth in JSON. Deeper values are written as hex, because many parsers recurse."""
TYPES: Final = {name: type for type, name in TYPE_NAMES.items()}


def frame_object(frame: Frame) -> dict[str, Any]:
    """Convert a frame to a JSON object with its type, name and payload."""
    try:
        name: Any = frame.name.decode()
    except UnicodeDecodeError:
        name = {"$bin": frame.name.hex()}
    return {
        "type": TYPE_NAMES.get(frame.type, frame.type),
        "name": name,
        "payload": payload_object(frame.payload),
    }


def frame_of(value: Any) -> Frame:
    """Build a frame from a JSON object, ignoring keys other than `type`, `name` and `payload`.

    Raises:
        JsonError: The value does not describe a frame.
    """
    if not is_dict(value):
        raise JsonError(f"expected an object with type, name and payload; got {_brief(value)}")
    given = value
    kind = given.get("type")
    if isinstance(kind, str) and kind.partition(".")[0] in TYPES:
        type = TYPES[kind.partition(".")[0]]
    elif isinstance(kind, int) and not isinstance(kind, bool) and 0 <= kind <= 255:
        type = kind
    else:
        raise JsonError(f"type: expected one of {', '.join(TYPES)}, or 0 to 255; got {_brief(kind)}")
    name: Any = given.get("name", "")
    if is_dict(name):
        raw = _bytes(name.get("$bin"), "name.$bin")
    elif isinstance(name, str):
        raw = _encoded(name, "name")
    else:
        raise JsonError(f"name: expected a string; got {_brief(name)}")
    payload = pack(_value(given["payload"], "payload")) if "payload" in given else b""
    if len(raw) > 0xFFFF:
        raise JsonError(f"name: expected at most 65,535 bytes; got {len(raw):,}")
    return Frame(type, raw, payload)


def payload_object(payload: bytes) -> Any:
    """Convert a msgpack payload to JSON, or to `{"$raw": hex}` if it is not valid msgpack."""
    try:
        return _object(payload, read(payload), 0)
    except PackedError:
        return {"$raw": payload.hex()}


def readable_object(value: Any, level: int = 0) -> Any:
    """Convert a decoded user value to JSON for people and scripts. `frame_of` does not read this form."""
    if level > LEVELS_MAX:
        return "…"
    match value:
        case Dataclass(tag):
            value = {"$type": tag} | decode_fields(value)
        case EnumMember(tag, member):
            value = {"$type": tag, "value": member}
        case NamedMember(tag, name):
            value = {"$type": tag, "name": name}
        case Shared(number, content):
            value = {"$shared": number, "value": content}
        case Collection():
            value = collection_items(value)
        case _:
            pass
    if is_dict(value):
        if all(isinstance(key, str) for key in value):
            return {key: readable_object(item, level + 1) for key, item in value.items()}
        return {"$map": readable_object(list(value.items()), level + 1)}
    if is_list(value) or is_tuple(value) or is_set(value):
        return [readable_object(item, level + 1) for item in value]
    return _readable_scalar(value)


def _readable_scalar(value: object) -> Any:
    match value:
        case bytes():
            return {"$bin": value.hex()}
        case int() if abs(value) > EXACT_MAX:
            # Python refuses to write thousands of decimal digits.
            return {"$int": hex(value) if value.bit_length() > 1024 else str(value)}
        case float() if not math.isfinite(value):
            return {"$f64": repr(value)}
        case None | int() | float() | str():
            return value
        case _:
            return value_text(value)


def _object(data: bytes, node: Node, level: int) -> Any:
    if level > LEVELS_MAX:
        return {"$msgpack": data[node.start : node.end].hex()}
    match node.kind:
        case "int":
            number = node.value
            assert isinstance(number, int)
            return number if abs(number) <= EXACT_MAX else {"$int": str(number)}
        case "float":
            return {"$f64": repr(node.value)}
        case "bin":
            assert isinstance(node.value, bytes)
            return {"$bin": node.value.hex()}
        case "array":
            return [_object(data, child, level + 1) for child in node.children]
        case "map":
            return _map(data, node, level + 1)
        case "ext":
            return {"$ext": {"code": node.code, "body": _body(data, node, level + 1)}}
        case _:
            return node.value


def _map(data: bytes, node: Node, level: int) -> Any:
    keys = [key.value for key, _ in node.pairs if key.kind == "str"]
    plain = len(set(keys)) == len(node.pairs) and not any(str(key).startswith("$") for key in keys)
    if plain:
        return {str(key.value): _object(data, value, level) for key, value in node.pairs}
    return {"$map": [[_object(data, part, level) for part in pair] for pair in node.pairs]}


def _body(data: bytes, node: Node, level: int) -> Any:
    if node.code in EXT_NAMES and node.code not in EXT_RAW:
        try:
            return _object(data, read(data, node.body_start, node.end, node.level), level)
        except PackedError:
            pass
    return {"$bin": data[node.body_start : node.end].hex()}


def _value(value: Any, path: str) -> Any:
    """Convert a JSON value to one that `pack` accepts. `path` locates the value in error messages."""
    if is_dict(value):
        tag = next(iter(value)) if len(value) == 1 else ""
        if tag.startswith("$"):
            return _tagged(tag, value[tag], f"{path}.{tag}")
        return {_checked(key, path): _value(item, f"{path}.{key}") for key, item in value.items()}
    if is_list(value):
        return [_value(item, f"{path}[{at}]") for at, item in enumerate(value)]
    match value:
        case str():
            return _checked(value, path)
        case int() if not isinstance(value, bool):
            return _integer(value, path)
        case _:
            return value


def _tagged(tag: str, content: Any, path: str) -> Any:
    if tag == "$map" and is_list(content):
        return Pairs([_pair(pair, f"{path}[{at}]") for at, pair in enumerate(content)])
    match tag, content:
        case "$bin", _:
            return _bytes(content, path)
        case "$raw" | "$msgpack", _:
            return Raw(_bytes(content, path))
        case "$int", str():
            return _integer(_number(int, content, path), path)
        case "$f64", str():
            return _number(float, content, path)
        case "$ext", {"code": int(code), "body": body} if -128 <= code <= 127:
            return Ext(code, _value(body, f"{path}.body"))
        case _:
            expected = _FORMS.get(tag, "one of " + ", ".join(_FORMS))
            raise JsonError(f"{path}: expected {expected}; got {_brief(content)}")


_FORMS: Final = {
    "$bin": "hex digits in a string",
    "$raw": "hex digits in a string",
    "$msgpack": "hex digits in a string",
    "$int": "an integer in a string",
    "$f64": "a float in a string",
    "$map": "an array of [key, value]",
    "$ext": "{code: -128 to 127, body: …}",
}


def _pair(pair: Any, path: str) -> tuple[Any, Any]:
    if not is_list(pair) or len(pair) != 2:
        raise JsonError(f"{path}: expected [key, value]; got {_brief(pair)}")
    return _value(pair[0], f"{path}[0]"), _value(pair[1], f"{path}[1]")


def _integer(number: int, path: str) -> int:
    if not -(1 << 63) <= number < 1 << 64:
        raise JsonError(
            f"{path}: expected an integer from -2^63 to 2^64-1 (larger ones are extension 13); got {number}"
        )
    return number


def _number[N: (int, float)](kind: Callable[[str], N], text: str, path: str) -> N:
    try:
        return kind(text)
    except ValueError:
        raise JsonError(f"{path}: expected {_FORMS[path.rpartition('.')[2]]}; got {_brief(text)}") from None


def _bytes(content: Any, path: str) -> bytes:
    try:
        return bytes.fromhex(content)
    except TypeError, ValueError:
        raise JsonError(f"{path}: expected {_FORMS['$bin']}; got {_brief(content)}") from None


def _checked(text: str, path: str) -> str:
    _encoded(text, path)
    return text


def _encoded(text: str, path: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise JsonError(f"{path}: expected text without surrogates; got {_brief(text)}") from None


def _brief(value: Any) -> str:
    text = ascii(value)
    return text if len(text) <= 60 else text[:59] + "…"
