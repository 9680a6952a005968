"""Validate frame payloads against the specification's field tables. Errors cite the violated rule."""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeGuard

from casty.base import _protocol as p
from casty.base._protocol import Field
from casty.base.text import shown
from casty.errors import ProtocolError
from casty.serialization.packing import broken_rule, check_msgpack, is_map, unpack_untrusted
from casty.serialization.value_limits import NestingError, check_value

_ABSENT = sentinel("_ABSENT")
_SMALL_MAX: Final = (1 << 32) - 1


class Shape:
    """Decodes and validates one kind of frame payload, using its field table from the specification."""

    __slots__ = ("_fields", "_name", "_readers")

    def __init__(self, name: str) -> None:
        self._name = name
        self._fields = p.SHAPES[name]
        self._readers = tuple(
            (field.name, acceptor(field), field.optional, field.kind in {"u63", "u64"})
            for field in self._fields
        )

    def read(self, data: bytes) -> list[Any]:
        """Decode a payload into its field values, in specification order. Absent optional fields are None.

        Raises `ProtocolError` with the code BAD_PAYLOAD. The caller must validate the elements of lists.
        """
        return self.values_of(unpacked(self._name, data), data)

    def values_of(self, payload: object, data: bytes) -> list[Any]:
        """Validate a payload that was already unpacked from `data`, and return its field values in order."""
        if not is_map(payload):
            raise bad_payload("PAYLOAD-1", f"{self._name} is {shown(payload)}; expected a map of fields")
        values: list[Any] = []
        unknown = len(payload)
        for name, accepts, optional, is_number in self._readers:
            value = payload.get(name, _ABSENT)
            if value is _ABSENT and optional:
                values.append(None)
            # Most values are small integers, and checking them inline halves the decoding time.
            elif (is_number and type(value) is int and 0 <= value <= _SMALL_MAX) or accepts(value):
                values.append(value)
                unknown -= 1
            else:
                raise self._fault(name, value)
        if unknown:
            self._check_unknown(payload, data)
        return values

    def _fault(self, name: str, value: object) -> ProtocolError:
        if value is _ABSENT:
            return bad_payload("PAYLOAD-2", f"{self._name}.{name} is missing")
        field = next(field for field in self._fields if field.name == name)
        return mistyped(f"{self._name}.{name}", value, field)

    def _check_unknown(self, payload: Mapping[object, object], data: bytes) -> None:
        """Check that unknown fields, which are otherwise ignored, have string names and limited nesting."""
        for key in payload:
            if type(key) is not str:
                raise bad_payload("PAYLOAD-1", f"{self._name} has the key {shown(key)}; expected string keys")
        check_depth(self._name, data)


def unpacked(name: str, data: bytes) -> object:
    """Unpack a payload, leaving extension values undecoded. Raise `ProtocolError` if it is malformed."""
    try:
        return unpack_untrusted(data)
    except Exception as error:
        raise _unreadable(name, data, error) from None


def check_whole(name: str, data: bytes) -> None:
    """Raise `ProtocolError` unless the payload is exactly one msgpack value that is not nested too deeply."""
    try:
        check_msgpack(data)
    except Exception as error:
        raise _unreadable(name, data, error) from None
    check_depth(name, data)


def check_depth(name: str, data: bytes) -> None:
    """Raise `ProtocolError` if the payload exceeds the nesting limit."""
    try:
        check_value(data)
    except NestingError as error:
        raise bad_payload("PAYLOAD-6", f"{name} payload: {error}") from None
    except ValueError:
        pass  # a timestamp, which is an error only in user values


def _unreadable(name: str, data: bytes, error: Exception) -> ProtocolError:
    rule, text = broken_rule(error) if data else ("FRAME-5", "it is empty")
    return bad_payload(rule, f"{name} payload of {len(data):,} bytes: {text}")


def bad_payload(rule: str, text: str) -> ProtocolError:
    return ProtocolError("BAD_PAYLOAD", rule, text)


def mistyped(path: str, value: object, field: Field) -> ProtocolError:
    """Create the error for a payload field whose value has the wrong type or is out of range."""
    if field.choices:
        expected = f"one of {', '.join(field.choices)}"
        rule = "PAYLOAD-2"
    else:
        expected, rule = _EXPECTED.get(field.kind, ("an array", "PAYLOAD-2"))
    length = ""
    if type(value) is bytes and field.kind == "bin16":
        length = f" of {len(value)} bytes"
    return bad_payload(rule, f"{path} is {shown(value)}{length}; expected {expected}")


def acceptor(field: Field) -> Callable[[Any], bool]:
    """Return a predicate that checks a value against the field's type. List elements are not checked."""
    if field.choices:
        choices = frozenset(field.choices)
        return lambda value: type(value) is str and value in choices
    return _ACCEPTORS.get(field.kind, lambda value: type(value) is list)


U64_MAX: Final = (1 << 64) - 1


def is_u63(value: object) -> TypeGuard[int]:
    return type(value) is int and 0 <= value <= p.NUMBER_MAX


def is_u64(value: object) -> TypeGuard[int]:
    return type(value) is int and 0 <= value <= U64_MAX


_ACCEPTORS: Final[Mapping[str, Callable[[Any], bool]]] = {
    "u63": is_u63,
    "u64": is_u64,
    "bool": lambda value: value is True or value is False,
    "str": lambda value: type(value) is str,
    "bin": lambda value: type(value) is bytes,
    "bin16": lambda value: type(value) is bytes and len(value) == 16,
    "value": lambda value: value is not _ABSENT,
}

_EXPECTED: Final[Mapping[str, tuple[str, str]]] = {
    "u63": (f"an integer 0 … {p.NUMBER_MAX}", "PAYLOAD-3"),
    "u64": (f"an integer 0 … {U64_MAX}", "PAYLOAD-3"),
    "bool": ("a bool", "PAYLOAD-2"),
    "str": ("a str", "PAYLOAD-4"),
    "bin": ("a bin", "PAYLOAD-4"),
    "bin16": ("a bin of 16 bytes", "PAYLOAD-4"),
}
