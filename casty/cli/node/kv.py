"""The state machine behind the replicated key-value store that `casty node` serves. Pure.

`spec/launch.md` defines its commands and results.
"""

import hashlib
from io import BytesIO
from math import isnan
from typing import Any, TypeGuard, cast

import msgpack

from casty.base.text import shown

type Scalar = bool | int | float | str | bytes | None

_FIELDS: dict[str, tuple[str, ...]] = {
    "put": ("key", "value"),
    "get": ("key",),
    "cas": ("key", "expect", "value"),
    "incr": ("key", "value"),
    "append": ("key", "value"),
    "delete": ("key",),
}


class BadRequestError(ValueError):
    """A key-value request was invalid and had no effect."""


def checked(request: object) -> dict[str, Any]:
    """Validate a request and drop the fields that its operation does not use. Raises BadRequestError."""
    if not _is_map(request):
        msg = f"a request must be a map with an op, not {type(request).__name__}"
        raise BadRequestError(msg)
    fields = request
    op = fields.get("op")
    if not isinstance(op, str) or op not in _FIELDS:
        msg = f"op must be one of {', '.join(_FIELDS)}, not {shown(op)}"
        raise BadRequestError(msg)
    missing = [name for name in _FIELDS[op] if name not in fields]
    if missing:
        msg = f"{op} needs {' and '.join(missing)}"
        raise BadRequestError(msg)
    if not isinstance(fields["key"], str):
        msg = f"the key must be a str, not {type(fields['key']).__name__}"
        raise BadRequestError(msg)
    for name in ("value", "expect"):
        if name in _FIELDS[op]:
            _check_scalar(name, fields[name])
    return {"op": op} | {name: fields[name] for name in _FIELDS[op]}


def _packed(data: dict[str, Scalar]) -> bytes:
    """Encode a snapshot one key-value pair at a time, since one large msgpack call blocks other threads."""
    pairs = (msgpack.packb(pair) for pair in sorted(data.items()))
    return b"".join([_packed_header(len(data)), *pairs])


def _packed_header(count: int) -> bytes:
    return msgpack.Packer().pack_array_header(count)


def _unpacked(data: bytes) -> dict[str, Scalar]:
    """Decode a snapshot one key-value pair at a time.

    Raise ValueError, TypeError or UnpackException if the snapshot is malformed.
    """
    unpacker = msgpack.Unpacker(BytesIO(data))
    count = unpacker.read_array_header()
    end = unpacker.tell()
    is_exact = data[:end] == _packed_header(count)
    found: dict[str, Scalar] = {}
    last = ""
    for number in range(count):
        key, value = unpacker.unpack()
        checked({"op": "put", "key": key, "value": value})
        begin = end
        end = unpacker.tell()
        is_exact = is_exact and data[begin:end] == msgpack.packb((key, value)) and (key > last or number == 0)
        found[key] = value
        last = key
    if not is_exact or end != len(data):
        raise ValueError("the key-value pairs are not in the required order and form (KV-5)")
    return found


def _check_scalar(name: str, value: object) -> None:
    if not isinstance(value, bool | int | float | str | bytes | None):
        msg = f"{name} must be nil, bool, integer, float, str or bin, not {type(value).__name__}"
        raise BadRequestError(msg)
    if isinstance(value, int) and not _fits(value):
        msg = f"{name} is {shown(value)}, which does not fit in 64 bits"
        raise BadRequestError(msg)
    if isinstance(value, float) and isnan(value):  # its bytes differ between processors
        msg = f"{name} is NaN, which is not allowed"
        raise BadRequestError(msg)


def _fits(number: int) -> bool:
    return -(1 << 63) <= number < 1 << 64


def _is_map(value: object) -> TypeGuard[dict[Any, Any]]:
    return isinstance(value, dict)


class KeyValue:
    """A deterministic key-value state machine."""

    def __init__(self) -> None:
        self._data: dict[str, Scalar] = {}

    def __len__(self) -> int:
        return len(self._data)

    def get(self, key: str) -> Scalar:
        return self._data.get(key)

    def apply(self, command: dict[str, Any]) -> Scalar:
        """Apply a validated request and return its result, or raise BadRequestError and change nothing."""
        key = cast("str", command["key"])
        before = self._data.get(key)
        match command["op"]:
            case "put":
                self._data[key] = command["value"]
                return None
            case "get":
                return before
            case "cas":
                if not _same(before, command["expect"]):
                    return False
                self._data[key] = command["value"]
                return True
            case "incr":
                self._data[key] = after = _sum(before, command["value"])
                return after
            case "append":
                text = _joined(before, command["value"])
                self._data[key] = text
                return len(text)
            case "delete":
                return self._data.pop(key, _ABSENT) is not _ABSENT
            case op:
                msg = f"unknown op {shown(op)}"
                raise BadRequestError(msg)

    def snapshot(self) -> bytes:
        """Serialize the state canonically, so that equal states produce equal bytes."""
        return _packed(self._data)

    def restore(self, data: bytes) -> None:
        """Replace the state with a snapshot. Raises ValueError if the snapshot is malformed."""
        try:
            self._data = _unpacked(data)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            msg = f"{len(data):,} bytes are not a snapshot of this store: {error}"
            raise ValueError(msg) from error

    def copy(self) -> KeyValue:
        """Return a copy that another thread can snapshot. A shallow copy is enough: values are immutable."""
        other = KeyValue()
        other._data = self._data.copy()
        return other

    def digest(self) -> str:
        """Return the SHA-256 of the snapshot, for comparing state between nodes."""
        return hashlib.sha256(self.snapshot()).hexdigest()


_ABSENT = sentinel("_ABSENT")


def _same(a: Scalar, b: Scalar) -> bool:
    """Return whether two values are equal and have the same type, so that True, 1 and 1.0 all differ."""
    return type(a) is type(b) and a == b


def _sum(before: Scalar, by: Scalar) -> int | float:
    if before is None:
        before = 0
    if isinstance(before, bool) or not isinstance(before, int | float):
        msg = f"incr needs a number, but the value is a {type(before).__name__}"
        raise BadRequestError(msg)
    if isinstance(by, bool) or not isinstance(by, int | float):
        msg = f"the amount for incr must be a number, not a {type(by).__name__}"
        raise BadRequestError(msg)
    try:
        after = before + by
    except OverflowError:  # the integer is too large for a float
        msg = f"cannot add {before} and {by}"
        raise BadRequestError(msg) from None
    if isinstance(after, int) and not _fits(after):
        msg = f"the sum {after} does not fit in 64 bits"
        raise BadRequestError(msg)
    if isinstance(after, float) and isnan(after):
        msg = f"cannot add {before} and {by}"
        raise BadRequestError(msg)
    return after


def _joined(before: Scalar, more: Scalar) -> str:
    if not isinstance(before, str | None) or not isinstance(more, str):
        msg = f"append can only add str to str, not {type(more).__name__} to {type(before).__name__}"
        raise BadRequestError(msg)
    return (before or "") + more
