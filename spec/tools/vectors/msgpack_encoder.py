"""A msgpack encoder: each function returns the bytes of one value and its JSON in the vector files.

A plain Python value stands for its shortest format, and a list or tuple for an array. `width` selects a longer
format: the number of bytes of the integer or the length.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any


@dataclass(frozen=True, slots=True)
class Value:
    """A msgpack value: its bytes, and how the vector files write it."""

    wire: bytes
    json: Any


type Plain = Value | bool | int | float | str | bytes | Sequence[Plain] | None


def encode(value: Plain) -> Value:
    """The value in its shortest format. A float has 64 bits."""
    match value:
        case Value():
            return value
        case None:
            return Value(b"\xc0", None)
        case bool():
            return Value(b"\xc3" if value else b"\xc2", value)
        case int():
            return uint(value) if value >= 0 else sint(value)
        case float():
            return Value(b"\xcb" + struct.pack("!d", value), {"$f64": repr(value)})
        case str():
            return text(value)
        case bytes():
            return binary(value)
        case _:
            return array(*value)


def packed(value: Plain) -> bytes:
    """The bytes of the value."""
    return encode(value).wire


def uint(value: int, width: int = 0) -> Value:
    """An integer of 0 or more."""
    if width == 0:
        if value < 0x80:
            return Value(bytes([value]), value)
        width = next(width for width in (1, 2, 4, 8) if value < 1 << (8 * width))
    first = {1: 0xCC, 2: 0xCD, 4: 0xCE, 8: 0xCF}[width]
    return Value(bytes([first]) + value.to_bytes(width), _json_of_int(value))


def sint(value: int, width: int = 0) -> Value:
    """An integer in a signed format; the shortest one only for negatives."""
    if width == 0:
        if -32 <= value < 0:
            return Value(value.to_bytes(1, signed=True), value)
        width = next(width for width in (1, 2, 4, 8) if -(1 << (8 * width - 1)) <= value)
    first = {1: 0xD0, 2: 0xD1, 4: 0xD2, 8: 0xD3}[width]
    return Value(bytes([first]) + value.to_bytes(width, signed=True), _json_of_int(value))


def _json_of_int(value: int) -> Any:
    return value if abs(value) <= 2**53 else {"$int": str(value)}


def f32(value: float) -> Value:
    return Value(b"\xca" + struct.pack("!f", value), {"$f64": repr(value)})


def text(value: str, width: int = 0) -> Value:
    content = value.encode()
    return Value(_head(len(content), width, {0: (0xA0, 32), 1: 0xD9, 2: 0xDA, 4: 0xDB}) + content, value)


def binary(value: bytes, width: int = 0) -> Value:
    head = _head(len(value), width, {1: 0xC4, 2: 0xC5, 4: 0xC6})
    return Value(head + value, {"$bin": value.hex()})


def array(*items: Plain, width: int = 0) -> Value:
    head = _head(len(items), width, {0: (0x90, 16), 2: 0xDC, 4: 0xDD})
    encoded = [*map(encode, items)]
    return Value(head + b"".join(item.wire for item in encoded), [item.json for item in encoded])


def mapping(*items: tuple[Plain, Plain], width: int = 0) -> Value:
    """A map with keys of any kind."""
    pairs = [(encode(key), encode(value)) for key, value in items]
    head = _head(len(pairs), width, {0: (0x80, 16), 2: 0xDE, 4: 0xDF})
    wire = head + b"".join(key.wire + value.wire for key, value in pairs)
    if all(isinstance(key.json, str) and not key.json.startswith("$") for key, _ in pairs):
        return Value(wire, {key.json: value.json for key, value in pairs})
    return Value(wire, {"$map": [[key.json, value.json] for key, value in pairs]})


def fields(**items: Plain) -> Value:
    """A map with str keys, in the order given."""
    return mapping(*items.items())


def extension(code: int, body: Plain, width: int = 0) -> Value:
    """An extension value; a body of bytes is raw, any other is msgpack."""
    content = body if isinstance(body, bytes) else packed(body)
    fixed = {1: 0xD4, 2: 0xD5, 4: 0xD6, 8: 0xD7, 16: 0xD8}
    if width == 0 and len(content) in fixed:
        head = bytes([fixed[len(content)]])
    else:
        head = _head(len(content), width, {1: 0xC7, 2: 0xC8, 4: 0xC9})
    json = {"$ext": {"code": code, "body": encode(body).json}}
    return Value(head + code.to_bytes(1, signed=True) + content, json)


def as_bytes(value: Plain) -> Value:
    """The same value with its bytes as JSON, because some JSON parsers cannot read deeply nested values."""
    return Value(packed(value), {"$msgpack": packed(value).hex()})


def nested(levels: int) -> Value:
    """Arrays nested to this number of levels."""
    return reduce(lambda inner, _: array(inner), range(levels - 1), array())


def deep_tuple(levels: int) -> Value:
    """Tuples nested to this number of levels. It is even: each tuple is an extension value and its array."""
    return reduce(lambda inner, _: extension(3, array(inner)), range(levels // 2 - 1), extension(3, array()))


def raw(content: bytes) -> Value:
    """Bytes that are not a msgpack value."""
    return Value(content, {"$raw": content.hex()})


def _head(length: int, width: int, formats: dict[int, Any]) -> bytes:
    """The type and length of a value, in the shortest format unless `width` asks for a longer one."""
    if width == 0 and 0 in formats:
        first, end = formats[0]
        if length < end:
            return bytes([first + length])
    if width == 0:
        width = next(width for width in (1, 2, 4) if width in formats and length < 1 << (8 * width))
    return bytes([formats[width]]) + length.to_bytes(width)


def frame(type: int, name: str | bytes, payload: Plain) -> bytes:
    """A whole frame: type u8, name length u16, name, payload length u32, payload."""
    name_bytes = name if isinstance(name, bytes) else name.encode()
    content = packed(payload)
    return bytes([type]) + len(name_bytes).to_bytes(2) + name_bytes + len(content).to_bytes(4) + content
