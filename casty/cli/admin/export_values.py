"""Converts stored values to SQLite values, without the application's classes. Pure.

The table in `casty/docs/operations/backup.md` describes the result for each type.
"""

from __future__ import annotations

import json
import math
from datetime import datetime, time, timedelta
from decimal import MAX_EMAX, MAX_PREC, Context, Decimal
from typing import Any, Final, cast

from casty.base import _protocol as p
from casty.base.text import shown
from casty.values.dataclass_codec import OPTIONAL
from casty.values.extensions import DECODERS, array_of
from casty.values.packing import extension, is_array, unpack_pairs
from casty.values.records import LOOSE, UNSET

type Cell = int | float | str | bytes | None
"""A value that SQLite stores unchanged."""

type _Converted = Cell | list[_Converted] | dict[str, _Converted]
type _Pairs = tuple[tuple[Any, Any], ...]

TYPE_FIELD: Final = "$type"
"""The JSON field that holds the name of a dataclass or model."""

_SQLITE_INTEGERS: Final = range(-(1 << 63), 1 << 63)
_EXACT: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX)
_SHORT_INTEGER_BITS: Final = 4096
_JSON: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=bytes.hex)


def to_cell(stored: bytes) -> Cell:
    """Convert an encoded value (spec VALUE-1) to an SQLite value. Collections and records become JSON text.

    Raises ValueError, or another exception of the decoder, if `stored` is not a valid value.
    """
    value = _convert(_unpack(stored), is_nested=False)
    if isinstance(value, list | dict):
        return _JSON.encode(value)
    return value


def _unpack(data: bytes) -> object:
    # Maps become tuples of pairs, because a dict would merge keys such as 1 and 1.0.
    return unpack_pairs(data, extension)


def _convert(value: object, *, is_nested: bool = True) -> _Converted:
    """Convert an unpacked msgpack value to an SQLite value, or to a list or dict that can be written as JSON.

    `is_nested` says whether the result will be inside a JSON document, where infinities must become text.
    """
    if value is None or isinstance(value, str | bytes | bool):
        return value
    if isinstance(value, int):
        return value if value in _SQLITE_INTEGERS else str(_decimal_of(value))
    if isinstance(value, float):
        # SQLite would store NaN as NULL, and JSON has neither NaN nor the infinities.
        needs_text = math.isnan(value) or (is_nested and math.isinf(value))
        return json.dumps(value) if needs_text else value
    if is_array(value):
        return [_convert(item) for item in value]
    if value.__class__ is tuple:
        return _convert_map(cast("_Pairs", value))
    if isinstance(value, tuple):
        code, body = cast("tuple[int, bytes]", value)
        return _convert_extension(code, body if code in p.EXT_RAW else _unpack(body))
    raise ValueError(f"{shown(value)} is not a type of the protocol")


def _convert_map(pairs: _Pairs) -> _Converted:
    """Convert a map to a JSON object, or to `[key, value]` pairs if its keys cannot be distinct names."""
    items = [[_convert(key), _convert(value)] for key, value in pairs]
    named = {str(key): value for key, value in items if type(key) in (str, int)}
    if len(named) == len(items):
        return named
    return list(items)


def _convert_extension(code: int, body: Any) -> _Converted:
    """Convert a msgpack extension value, such as a dataclass, a set or a date, given its code and body."""
    match code:
        case p.EXT_DATACLASS:
            return _convert_record(*array_of(body, str, tuple))
        case p.EXT_REF:
            node_id, name = array_of(body, str, str)
            return {"node": node_id, "name": name}
        case p.EXT_TUPLE | p.EXT_SET | p.EXT_FROZENSET | p.EXT_COUNTER | p.EXT_COMPLEX:
            return _convert(body)
        case p.EXT_ENUM | p.EXT_MEMBER | p.EXT_DEFAULTDICT:
            _, content = array_of(body, object, object)
            return _convert(content)
        case p.EXT_DEQUE:
            items, _ = array_of(body, list, object)
            return _convert(items)
        case p.EXT_DATETIME | p.EXT_TIME:
            moment = cast("datetime | time", DECODERS[code](body))
            text = moment.isoformat(timespec="microseconds")
            zone = body[2]
            return text if zone is None else f"{text}[{zone}]"
        case p.EXT_TIMEDELTA:
            return _format_duration(cast("timedelta", DECODERS[code](body)))
        case p.EXT_DATE | p.EXT_DECIMAL | p.EXT_UUID:
            return str(DECODERS[code](body))
        case p.EXT_BIGINT:
            return _convert(DECODERS[code](body))
        case _:
            raise ValueError(f"extension code {code} is not defined by the protocol")


def _convert_record(class_name: str, fields: _Pairs) -> _Converted:
    """Convert a dataclass or model to a JSON object, including the fields that have their default."""
    record: dict[str, _Converted] = {TYPE_FIELD: class_name}
    for stored_name, value in fields:
        if stored_name in (UNSET, LOOSE):
            continue
        name = stored_name.removesuffix(OPTIONAL)
        if name in record:
            raise ValueError(f"the class {shown(class_name)} has two fields named {shown(name)}")
        record[name] = _convert(value if name == stored_name else _unpack(value))
    return record


def _format_duration(value: timedelta) -> str:
    """Format a timedelta as an exact ISO 8601 duration in seconds, such as "PT90.5S"."""
    sign = "-" if value < timedelta() else ""
    seconds, microseconds = divmod(abs(value // timedelta(microseconds=1)), 1_000_000)
    fraction = f".{microseconds:06}".rstrip(".0")
    return f"{sign}PT{seconds}{fraction}S"


def _decimal_of(value: int) -> Decimal:
    """Convert an integer of any length to a `Decimal`, so that it can be formatted as text.

    `str` refuses long integers, and passing one directly to `Decimal` takes quadratic time.
    """
    if value.bit_length() <= _SHORT_INTEGER_BITS:
        return Decimal(value)
    low_bits = value.bit_length() // 2
    high = _decimal_of(value >> low_bits)
    low = _decimal_of(value & ((1 << low_bits) - 1))
    return _EXACT.fma(high, _EXACT.power(2, low_bits), low)
