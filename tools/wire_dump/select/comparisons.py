"""Evaluates the comparisons in a filter, and detects those that no frame can satisfy."""

import operator
import re
from collections.abc import Callable, Iterator
from datetime import date, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from conformance._protocol import Field
from conformance.wire.extension import Collection, NamedMember
from conformance.wire.msgpack_writer import is_dict, is_list, is_set, is_tuple
from conformance.wire.value import Dataclass, DateTime, EnumMember, Ref, Time
from wire_dump.read.requests import collection_items, decode_fields
from wire_dump.select.fields import definitions

SEARCHES: Final = ("contains", "~")
_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "==": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_DESCRIPTIONS: Final = {
    "bool": "true or false",
    "str": "a string; put the value in quotes",
    "bin": "bytes; write text or hex digits in quotes",
    "bin16": "an id of 32 hex digits; put them in quotes, and use contains for a part",
    "float": "a number",
    "list": "a list; compare its length with a number, or use contains",
    "value": "a user value; nil, true and false have no order",
}


def compare(value: Any, symbol: str, wanted: Any) -> bool:
    """Return whether one value of a field satisfies a comparison other than `!=`."""
    if symbol in SEARCHES:
        return any(_search(part, symbol, wanted) for part in _flatten(value))
    if symbol == "==" and type(value) is type(wanted):
        return _apply(value, symbol, wanted)
    if isinstance(value, bytes) and isinstance(wanted, str):
        is_same_text = symbol == "==" and value.decode(errors="replace") == wanted
        return is_same_text or _apply(value.hex(), symbol, wanted.lower())
    if isinstance(value, Decimal) and isinstance(wanted, float):
        wanted = Decimal(repr(wanted))
    return _apply(_to_scalar(value), symbol, _to_scalar(wanted))


def explain_mismatch(name: str, symbol: str, wanted: Any) -> str | None:
    """Return what the field holds if it can never satisfy the comparison with a constant, or else None."""
    fields = definitions(name)
    if any(_can_match(field, symbol, wanted) for field in fields):
        return None
    return f"{name} is " + ", or ".join(dict.fromkeys(map(_describe, fields)))


def are_comparable(name: str, symbol: str, other: str) -> bool:
    """Return whether the types of two fields allow a comparison between them."""
    examples: dict[str, list[Any]] = {"bool": [True], "value": [True, 1, "0" * 32]}
    examples |= {kind: ["0" * 32] for kind in ("str", "bin", "bin16")}
    return any(
        _can_match(left._replace(choices=()), symbol, example)
        for left in definitions(name)
        for right in definitions(other)
        for example in examples.get(right.kind, [1])
    )


def _can_match(field: Field, symbol: str, wanted: Any) -> bool:
    if field.choices:
        return any(compare(choice, symbol, wanted) for choice in field.choices)
    if wanted is None or isinstance(wanted, bool):
        if field.kind == "value":
            return symbol in ("==", "contains")
        return field.kind == "bool" and symbol == "==" and wanted is not None
    if field.kind == "value" or (field.kind.startswith("list") and symbol in SEARCHES):
        return True
    if field.kind == "bin16" and isinstance(wanted, str) and symbol != "~":
        is_hex = re.fullmatch("[0-9a-fA-F]{0,32}", wanted) is not None
        return is_hex and (symbol != "==" or len(wanted) == 32)
    if field.kind in ("str", "bin", "bin16"):
        return isinstance(wanted, str)
    if field.kind == "bool" or symbol in SEARCHES or isinstance(wanted, str):
        return False
    return field.kind == "float" or _can_match_unsigned(field, symbol, wanted)


def _can_match_unsigned(field: Field, symbol: str, wanted: float) -> bool:
    highest = 255 if field.kind == "u8" else 2**64 - 1
    if symbol == "==":
        return 0 <= wanted <= highest and wanted == int(wanted)
    return _apply(0, symbol, wanted) or _apply(highest, symbol, wanted)


def _describe(field: Field) -> str:
    if field.choices:
        # The kinds of unknown frames, such as "type 200", would bury the useful ones.
        return "one of " + ", ".join(f'"{each}"' for each in field.choices if not each.startswith("type "))
    if field.kind == "u8":
        return "a frame type: a name, an alias, or a number up to 255"
    return _DESCRIPTIONS.get(field.kind.partition("<")[0], "an unsigned integer")


def _apply(value: Any, symbol: str, wanted: Any) -> bool:
    if isinstance(value, bool) is not isinstance(wanted, bool):
        return False  # In a filter, true does not equal 1.
    try:
        return _OPERATORS[symbol](value, wanted)
    except TypeError, ArithmeticError:  # A decimal NaN raises the latter.
        return False


def _search(value: Any, symbol: str, wanted: Any) -> bool:
    if isinstance(wanted, bytes):
        wanted = wanted.hex()
    if not isinstance(wanted, str):
        return compare(value, "==", wanted)
    if isinstance(value, bytes):
        digits = wanted if symbol == "~" else wanted.lower()
        return _search(value.hex(), symbol, digits) or _search(value.decode(errors="replace"), symbol, wanted)
    if not isinstance(value, str):
        return False
    if symbol == "~":
        return re.search(wanted, value) is not None
    return wanted in value


def _flatten(value: Any) -> Iterator[Any]:
    """Yield the scalars, keys and type names in a value, at any depth."""
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, Dataclass):
            pending += [part.tag, decode_fields(part)]
        elif isinstance(part, Collection):
            pending.append(collection_items(part))
        elif is_dict(part):
            pending += part.items()
        elif is_list(part) or is_tuple(part) or is_set(part):
            pending += part
        else:
            yield _to_scalar(part)


def _to_scalar(value: Any) -> Any:
    """Return the string or number that stands for a value which has no literal in a filter."""
    if isinstance(value, Collection):
        value = collection_items(value)
    if is_list(value) or is_tuple(value) or is_set(value) or is_dict(value):
        return len(value)
    match value:
        case Dataclass(tag=scalar) | EnumMember(value=scalar) | NamedMember(name=scalar) | Ref(name=scalar):
            return scalar
        case DateTime() | Time():
            return value.text
        case timedelta():
            return value.total_seconds()
        case UUID() | date() | complex():
            return str(value)
        case _:
            return value
