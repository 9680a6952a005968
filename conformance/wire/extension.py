"""Encodes and decodes the extension types listed in `spec/messaging.md`."""

import datetime
import decimal
import re
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import NoneType
from typing import Any

from conformance import _protocol as protocol
from conformance.wire.date_time import DateTime, Time, body_of, datetime_of, is_date, time_of
from conformance.wire.msgpack_writer import Ext, is_list, is_set, is_tuple, pack
from conformance.wire.problem import InvalidBodyError, short_description


@dataclass(frozen=True, slots=True)
class Dataclass:
    """A dataclass instance on the wire: its fields, and a `tag` that names its type as ``module:qualname``."""

    tag: str
    fields: Mapping[str, Any] = field(default_factory=dict[str, Any])

    def __hash__(self) -> int:
        return hash((self.tag, frozenset(self.fields.items())))


@dataclass(frozen=True, slots=True)
class EnumMember:
    """An enum member on the wire, identified by its value. `tag` names the enum as ``module:qualname``."""

    tag: str
    value: Any


@dataclass(frozen=True, slots=True)
class NamedMember:
    """An enum member on the wire, identified by its name. `tag` names the enum as ``module:qualname``.

    For a combination of flags, `name` is a tuple of names that may end with an integer of unnamed bits.
    """

    tag: str
    name: str | tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Ref:
    """A reference to an actor: the node id, and the actor's name or ``@`` with its number."""

    node_id: str
    name: str


@dataclass(frozen=True, slots=True)
class Shared:
    """A stored object that an actor holds more than once. Occurrences with one `number` are one object."""

    number: int
    value: Any


@dataclass(slots=True)
class Collection:
    """A deque, defaultdict or counter on the wire, as its extension code and body. It cannot be a map key."""

    code: int
    body: Any


_FACTORIES = (
    *("bool", "int", "float", "str", "bytes", "decimal"),
    *("list", "dict", "tuple", "set", "frozenset", "deque", "counter"),
)
_NODE_ID = re.compile(r"[A-Za-z0-9._:-]{1,64}")


def from_extension(code: int, body: Any) -> Any:
    """Convert the body of a msgpack extension to a Python value. For a table, use `table.expand` instead.

    Args:
        code: The extension code.
        body: The body's bytes for a code in `EXT_RAW`, or else its decoded value.

    Raises:
        InvalidBodyError: The code is unknown, or the body is invalid for it.
    """
    if code not in _BUILDERS:
        raise InvalidBodyError("a known extension code", f"code {code}")
    return _BUILDERS[code](body)


def to_extension(value: object) -> Ext:
    """Convert a Python value that msgpack cannot represent to an extension value.

    `datetime.datetime` and `datetime.time` are accepted, but decode as `DateTime` and `Time`. Set elements are
    sorted by their encoding, so that equal sets have equal bytes.

    Raises:
        TypeError: The protocol has no extension for the value's type.
    """
    match value:
        case Dataclass(tag, fields):
            return Ext(protocol.EXT_DATACLASS, [tag, dict(fields)])
        case EnumMember(tag, member):
            return Ext(protocol.EXT_ENUM, [tag, member])
        case NamedMember(tag, names):
            return Ext(protocol.EXT_MEMBER, [tag, names if isinstance(names, str) else list(names)])
        case Ref(node_id, name):
            return Ext(protocol.EXT_REF, [node_id, name])
        case Shared(number, content):
            return Ext(protocol.EXT_SHARED, [number, content])
        case Collection(code, body):
            return Ext(code, body)
        case DateTime(text, fold, zone):
            return Ext(protocol.EXT_DATETIME, [text, fold, zone])
        case Time(text, fold, zone):
            return Ext(protocol.EXT_TIME, [text, fold, zone])
        case _ if is_tuple(value):
            return Ext(protocol.EXT_TUPLE, list(value))
        case _ if is_set(value):
            code = protocol.EXT_SET if isinstance(value, set) else protocol.EXT_FROZENSET
            return Ext(code, sorted(value, key=_packed))
        case datetime.datetime():
            return Ext(protocol.EXT_DATETIME, body_of(value))
        case datetime.time():
            return Ext(protocol.EXT_TIME, body_of(value))
        case datetime.date():
            return Ext(protocol.EXT_DATE, value.isoformat())
        case datetime.timedelta():
            return Ext(protocol.EXT_TIMEDELTA, [value.days, value.seconds, value.microseconds])
        case decimal.Decimal():
            return Ext(protocol.EXT_DECIMAL, text_of_decimal(value))
        case uuid.UUID():
            return Ext(protocol.EXT_UUID, value.bytes)
        case complex():
            return Ext(protocol.EXT_COMPLEX, [value.real, value.imag])
        case int():
            bits = (value if value >= 0 else ~value).bit_length() + 1
            return Ext(protocol.EXT_BIGINT, value.to_bytes((bits + 7) // 8, signed=True))
        case _:
            raise TypeError(f"{type(value).__name__} is not a supported message value type (VALUE-1)")


def _packed(element: object) -> bytes:
    return pack(element, to_extension)


def _array(body: object, expected: str) -> list[Any]:
    """Return `body` if it is a list, and raise `InvalidBodyError` otherwise."""
    if not is_list(body):
        raise InvalidBodyError(expected, short_description(body))
    return body


def _items(body: object, expected: str, *kinds: tuple[type, ...]) -> list[Any]:
    """Return the elements of an array body after checking their number and exact types.

    Each of `kinds` lists the types allowed for one element. An empty tuple allows any type.
    """
    items = _array(body, expected)
    fit = (not kind or type(item) in kind for item, kind in zip(items, kinds, strict=False))
    if len(items) != len(kinds) or not all(fit):
        raise InvalidBodyError(
            expected, f"an array [{', '.join(map(short_description, items[:4]))}{', …' * (len(items) > 4)}]"
        )
    return items


def _dataclass(body: object) -> Dataclass:
    expected = "array [type, fields], fields a map from str"
    [tag, fields] = _items(body, expected, (str,), (dict,))
    for key in fields:
        if type(key) is not str:
            raise InvalidBodyError(expected, f"a field called {short_description(key)}")
    return Dataclass(tag, fields)


def _ref(body: object) -> Ref:
    node_id, name = _items(body, "array [node_id, name] of two strs", (str,), (str,))
    if _NODE_ID.fullmatch(node_id) is None or not name:
        raise InvalidBodyError(
            "a node id and the name of an actor", f"[{short_description(node_id)}, {short_description(name)}]"
        )
    return Ref(node_id, name)


def _enum(body: object) -> EnumMember:
    return EnumMember(*_items(body, "array [type, value], type a str", (str,), ()))


def _set(body: object) -> frozenset[Any]:
    elements = _array(body, "an array")
    for element in elements:
        if not is_hashable(element):
            raise InvalidBodyError("immutable elements", short_description(element))
    if (distinct := count_distinct(elements)) != len(elements):
        raise InvalidBodyError(
            "no duplicate elements", f"{len(elements)} elements, {distinct} of them distinct"
        )
    return frozenset(elements)


def count_distinct(values: list[Any]) -> int:
    """Count the distinct map keys or set elements. 1, 1.0 and true are equal, as are NaNs (VALUE-6)."""
    return min(len(set(values)), len(set(map(_identity, values))))


_NAN = sentinel("_NAN")


def _identity(value: Any) -> object:
    """Return a comparison key for a value, under which NaN equals itself at any nesting level."""
    match value:
        case float():
            return value if value == value else _NAN
        case decimal.Decimal():
            return (decimal.Decimal, value.as_tuple()) if value.is_nan() else value
        case complex():
            return value if value == value else (complex, _identity(value.real), _identity(value.imag))
        case Dataclass(tag, fields):
            return Dataclass, tag, frozenset((name, _identity(item)) for name, item in fields.items())
        case EnumMember(tag, member):
            return EnumMember, tag, _identity(member)
        case _ if is_tuple(value):
            return tuple, *map(_identity, value)
        case _ if is_set(value):
            return frozenset(map(_identity, value))
        case _:
            return value


def is_hashable(value: object) -> bool:
    """Return whether a value can be a map key or set element: it contains no list, map or set."""
    try:
        hash(value)
    except TypeError:
        return False
    return True


def _datetime(body: object) -> DateTime:
    return datetime_of(*_items(body, "array [text, fold, zone]", (str,), (int,), (str, NoneType)))


def _time(body: object) -> Time:
    return time_of(*_items(body, "array [text, fold, zone]", (str,), (int,), (str, NoneType)))


def _date(body: object) -> datetime.date:
    if type(body) is not str or not is_date(body):
        raise InvalidBodyError("a date as YYYY-MM-DD", short_description(body))
    return datetime.date.fromisoformat(body)


_DECIMALS = decimal.Context(
    prec=decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, traps=[decimal.InvalidOperation]
)


def text_of_decimal(number: decimal.Decimal) -> str:
    """Return a decimal's text on the wire, regardless of the caller's decimal context."""
    return _DECIMALS.to_sci_string(number)


def _decimal(body: object) -> decimal.Decimal:
    expected = "a decimal as it is printed, such as -12.50 or 1E+3"
    if type(body) is not str:
        raise InvalidBodyError(expected, short_description(body))
    try:
        number = decimal.Decimal(body, _DECIMALS)
    except ArithmeticError:
        raise InvalidBodyError(expected, short_description(body)) from None
    if text_of_decimal(number) != body:
        raise InvalidBodyError(expected, short_description(body))
    return number


def _timedelta(body: object) -> datetime.timedelta:
    expected = "array [days, seconds, microseconds], 0 <= seconds < 86400, 0 <= microseconds < 1000000"
    days, seconds, micros = _items(body, expected, (int,), (int,), (int,))
    if not (0 <= seconds < 86_400 and 0 <= micros < 1_000_000):
        raise InvalidBodyError(
            expected, f"[{short_description(days)}, {short_description(seconds)}, {short_description(micros)}]"
        )
    try:
        return datetime.timedelta(days, seconds, micros)
    except OverflowError:
        raise InvalidBodyError("days from -999999999 to 999999999", short_description(days)) from None


def _uuid(body: object) -> uuid.UUID:
    if type(body) is not bytes or len(body) != 16:
        raise InvalidBodyError("16 raw bytes", short_description(body))
    return uuid.UUID(bytes=body)


def _bigint(body: object) -> int:
    expected = "an integer outside -2^63 … 2^64-1 in the fewest bytes of two's complement"
    if not isinstance(body, bytes):
        raise InvalidBodyError("a body of bytes", short_description(body))
    number = int.from_bytes(body, signed=True)
    if -(1 << 63) <= number < 1 << 64 or to_extension(number).body != body:
        raise InvalidBodyError(expected, short_description(body))
    return number


def _complex(body: object) -> complex:
    return complex(*_items(body, "array [real, imaginary] of two floats", (float,), (float,)))


def _deque(body: object) -> Collection:
    expected = "array [items, maxlen], maxlen nil or from the number of items to 2^63-1"
    items, maxlen = _items(body, expected, (list,), (int, NoneType))
    if maxlen is not None and not len(items) <= maxlen < 1 << 63:
        raise InvalidBodyError(expected, f"{len(items)} items and maxlen {short_description(maxlen)}")
    return Collection(protocol.EXT_DEQUE, body)


def _defaultdict(body: object) -> Collection:
    factory, _ = _items(body, "array [factory, map]", (str, NoneType), (dict,))
    if factory is not None and factory not in _FACTORIES:
        raise InvalidBodyError(f"nil or one of {', '.join(_FACTORIES)}", short_description(factory))
    return Collection(protocol.EXT_DEFAULTDICT, body)


def _counter(body: object) -> Collection:
    if type(body) is not dict:
        raise InvalidBodyError("a map", short_description(body))
    return Collection(protocol.EXT_COUNTER, body)


def _member(body: object) -> NamedMember:
    expected = "array [type, name], name a str or an array of strs that may end with an integer"
    tag, name = _items(body, expected, (str,), (str, list))
    if isinstance(name, str):
        return NamedMember(tag, name)
    if not all(type(each) is str for each in name[:-1]) or (name and type(name[-1]) not in (str, int)):
        raise InvalidBodyError(expected, short_description(name))
    return NamedMember(tag, tuple(name))


def _shared(body: object) -> Shared:
    return Shared(*_items(body, "array [number, value], number an integer", (int,), ()))


_BUILDERS: Mapping[int, Callable[[object], object]] = {
    protocol.EXT_DATACLASS: _dataclass,
    protocol.EXT_REF: _ref,
    protocol.EXT_TUPLE: lambda body: tuple(_array(body, "an array")),
    protocol.EXT_SET: lambda body: set(_set(body)),
    protocol.EXT_FROZENSET: _set,
    protocol.EXT_ENUM: _enum,
    protocol.EXT_DATETIME: _datetime,
    protocol.EXT_DATE: _date,
    protocol.EXT_TIME: _time,
    protocol.EXT_TIMEDELTA: _timedelta,
    protocol.EXT_DECIMAL: _decimal,
    protocol.EXT_UUID: _uuid,
    protocol.EXT_BIGINT: _bigint,
    protocol.EXT_COMPLEX: _complex,
    protocol.EXT_DEQUE: _deque,
    protocol.EXT_DEFAULTDICT: _defaultdict,
    protocol.EXT_COUNTER: _counter,
    protocol.EXT_MEMBER: _member,
    protocol.EXT_SHARED: _shared,
}
