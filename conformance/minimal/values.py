"""Encoding and validation of user values (spec/messaging.md)."""

import math
import re
from collections.abc import Hashable
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal, InvalidOperation
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgpack

DEPTH_MAX: Final = 256
NODE_ID: Final = re.compile(r"[A-Za-z0-9._:-]{1,64}")
ZONE: Final = re.compile(r"[A-Za-z0-9_+-]+(/[A-Za-z0-9_+-]+)*")
OFFSET: Final = re.compile(r"((?!-00:00$)[+-]([01]\d|2[0-3]):[0-5]\d((?!:00$):[0-5]\d((?!\.0{6})\.\d{6})?)?)?")
NESTED: Final = {1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 14}
"""The extension codes whose body is a msgpack value. The bodies of 12 and 13 are raw bytes."""


class Refused(Exception):
    """A peer broke a rule. This is reported to it in an ERROR frame, or in the response to its ask."""

    def __init__(self, rule: str, text: str, code: str = "BAD_PAYLOAD") -> None:
        super().__init__(rule, text, code)
        self.rule = rule
        self.text = text
        self.code = code


class Array(list[Any]):
    """A decoded msgpack array. It is a separate type so that it cannot be confused with a `Map`."""


class Map(list[tuple[Any, Any]]):
    """A decoded msgpack map, as pairs. A dict would merge the keys 1, 1.0 and True, and reject lists."""


def decode(data: bytes) -> Any:
    """Decode exactly one msgpack value, leaving extensions as `ExtType`. Raise `Refused` otherwise."""
    scanner = msgpack.Unpacker(max_buffer_size=len(data) or 1)
    scanner.feed(data)
    try:
        scanner.skip()  # finds announced but missing data without memory for it (PAYLOAD-6)
        return msgpack.unpackb(
            data, strict_map_key=False, list_hook=Array, object_pairs_hook=Map, ext_hook=read_extension
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise Refused("FRAME-5", f"not one msgpack value: {type(error).__name__}") from None


def read_extension(code: int, data: bytes) -> object:
    return msgpack.ExtType(max(code, 0), data)  # negative codes are msgpack's own, and 0 is in no table


def encode(value: object) -> bytes:
    """Encode a value or a `Struct` as msgpack in its shortest form (PAYLOAD-7)."""
    return msgpack.packb(value, default=simplify, strict_types=True)


def simplify(value: Any) -> object:
    """Convert an `Array` or tuple to a list, and a `Map` or `Struct` to a dict, for msgpack."""
    make: type[Any] = list if isinstance(value, Array | tuple) else dict
    return make(value)


def check_payload(value: object, level: int = 1, is_user_value: bool = False) -> None:
    """Refuse nesting that is too deep (PAYLOAD-6), and array or map keys outside user values (PAYLOAD-1)."""
    if level > DEPTH_MAX:
        raise Refused("PAYLOAD-6", f"more than {DEPTH_MAX} levels")
    parts: list[object] = value if isinstance(value, Array) else []
    if isinstance(value, Map):
        parts = [part for pair in value for part in pair]
        if not is_user_value and any(isinstance(key, (Array, Map)) for key in parts[::2]):
            raise Refused("PAYLOAD-1", "an array or a map as a key")
    elif isinstance(value, msgpack.ExtType) and value.code in NESTED:
        with suppress(Refused):
            parts = [decode(value.data)]
    for part in parts:
        if isinstance(part, (Array, Map, msgpack.ExtType)):
            check_payload(part, level + 1, is_user_value)


def check_value(value: object) -> Hashable:
    """Raise `Refused` if a user value breaks one of VALUE-1 to VALUE-7.

    Return a hashable stand-in for comparing the value as a map key, or `...` if it cannot be a key.
    """
    match value:
        case Map():
            check_keys([check_value(key) for key, _ in value])
            return check_value(Array(part for _, part in value))
        case Array():
            for part in value:
                check_value(part)
            return ...
        case msgpack.ExtType(code, data):
            body = decode(data) if code in NESTED else data
            parts = [check_value(part) for part in (body if isinstance(body, Array) else [body])]
            if code in (4, 5):
                check_keys(parts)
            is_valid = False
            with suppress(ValueError, KeyError, OSError, InvalidOperation):  # of the parsers
                is_valid = has_valid_form(code, body)
            if not is_valid:
                raise Refused("VALUE-4", f"an unknown extension {code}, or a wrong body", "BAD_MESSAGE")
            if code == 13:  # a big integer
                return int.from_bytes(data, signed=True)
            if code == 14 and body[1] == 0:  # a complex number that equals its real part
                return parts[0]
            if code == 4 or ... in parts:  # a set, or a value with an unhashable part
                return ...
            if code == 5:  # a frozenset, in which the order does not matter
                return code, frozenset(parts)
            return code, tuple(parts)
        case float() if math.isnan(value):
            return math.nan  # one object, which a set finds again
        case int() | float() | str() | bytes() | None:
            return value
        case _:
            raise Refused("VALUE-4", "a reserved msgpack extension type", "BAD_MESSAGE")


def check_keys(keys: list[Hashable]) -> None:
    if ... in keys or len({*keys}) < len(keys):
        raise Refused("VALUE-6", "a duplicate or unhashable key or set element", "BAD_MESSAGE")


def has_valid_form(code: int, body: Any) -> bool:
    """Return whether an extension's body is in the one canonical form for its code.

    Python's parsers accept other forms too, so the parsed value is formatted again and compared.
    """
    match code, body:
        case 1 | 6, [str(name), _]:
            raise Refused(
                "VALUE-2",
                f"type {name[:100]!r} is not allowed: this node accepts no user-defined types",
                "UNKNOWN_TYPE",
            )
        case 2, [str(node_id), str(name)]:
            return NODE_ID.fullmatch(node_id) is not None and name != ""
        case (3 | 4 | 5, Array()) | (14, [float(), float()]):
            return True
        case 7 | 9, [str(text), 0 | 1 as fold, None | str() as zone] if type(fold) is int:
            size = 26 if code == 7 else 15
            local = text[:size]
            offset = text[size:]
            moment = (datetime if code == 7 else time).fromisoformat(local)
            if zone is not None and not (offset == "" and ZONE.fullmatch(zone) and ZoneInfo(zone).key):
                return False
            return OFFSET.fullmatch(offset) is not None and moment.isoformat(timespec="microseconds") == local
        case 8, str():
            return date.fromisoformat(body).isoformat() == body
        case 10, [int(days), int(seconds), int(micros)] if bool not in map(type, body):
            return abs(days) <= 999_999_999 and 0 <= seconds < 86_400 and 0 <= micros < 1_000_000
        case 11, str():
            return str(Decimal(body)) == body and re.search(r"E[+-]\d{19}", body) is None
        case 12, bytes():
            return len(body) == 16
        case 13, bytes():
            number = int.from_bytes(body, signed=True)
            shortest = max(number, ~number).bit_length() // 8 + 1
            return not -(2**63) <= number < 2**64 and len(body) == shortest
        case _:
            return False
