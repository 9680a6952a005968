"""Packs and unpacks msgpack as the specification requires. No other module of the wire format imports msgpack.

The library decodes in C, passes extension values to a hook, and rejects lengths that exceed the payload. This
module adds the checks that it lacks. `check_value` finds two faults that it accepts: the library allows 1024
levels of nesting, but PAYLOAD-6 allows 256; and it decodes extension code -1 as a timestamp, but VALUE-4 allows
only codes in the table.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, TypeGuard

from msgpack import ExtType, Packer, Unpacker, unpackb
from msgpack.exceptions import (
    ExtraData,
    FormatError,
    OutOfData,
    StackError,
)

from casty.base._protocol import (
    DEPTH_MAX,
    EXT_DATACLASS,
    EXT_FROZENSET,
    EXT_NAMES,
    EXT_RAW,
    EXT_SET,
    FRAME_BYTES_MAX,
    OPTIONAL_BYTES_MAX,
    WEIGHT_MAX,
)
from casty.base.text import clipped, text_of
from casty.errors import SerializationError
from casty.values.keys import check_keys

type Extension = Any
"""An undecoded extension value: a tuple of code and body, created by `extension`."""

_CHECK_BYTES_MIN: Final = 1024
"""Smaller payloads need no check: the library allocates at most 8 MiB, for 1024 levels of 1024 elements."""

_LARGE_BYTES_MIN: Final = 16 * 1024
"""Maps in smaller payloads are created in milliseconds, even if all keys have the same hash."""

_FIELDS_MAX: Final = 64
"""`packed_field` looks at so many fields. No frame has more, but a hostile one may have millions."""


def pack(value: object) -> bytes:
    """The msgpack bytes of plain values, in the shortest formats. Subclasses become their base types."""
    try:
        packer = _spare.pop()
    except IndexError:
        packer = Packer()
    packed: bytes = packer.pack(value)
    if len(packed) < _LARGE_BYTES_MIN:  # a packer keeps a buffer of the size of its largest value
        _spare.append(packer)
    return packed


_spare: Final[list[Packer]] = []
"""The packers that no thread uses now. To create one takes longer than to pack a small value."""


def new_packer(default: Callable[[Any], Extension]) -> Callable[[object], bytes]:
    """A `pack` that calls `default` for all values without a msgpack type. It is not reentrant."""
    packing: Callable[[object], bytes] = Packer(default=default, strict_types=True).pack
    return packing


def array_of_packed(items: list[bytes]) -> bytes:
    """The msgpack bytes of an array with these packed elements."""
    head: bytes = Packer().pack_array_header(len(items))
    return head + b"".join(items)


def record_of_packed(name: str, fields: dict[str, bytes]) -> bytes:
    """The value of a dataclass with this name on the wire. Its fields are packed already; at most 15."""
    body = bytes((0x80 + len(fields),)) + b"".join([pack(key) + value for key, value in fields.items()])
    return pack(extension(EXT_DATACLASS, array_of_packed([pack(name), body])))


def pack_values(values: list[Any]) -> bytes:
    """The msgpack bytes of plain values, one after the other."""
    return pack(values)[len(Packer().pack_array_header(len(values))) :]


def read_values(chunks: Iterable[bytes]) -> Iterator[list[Any]]:
    """The values in a stream of msgpack, some at a time. Raises ValueError."""
    unpacker: Any = Unpacker(max_buffer_size=0)
    size = end = 0
    for chunk in chunks:
        unpacker.feed(chunk)
        size += len(chunk)
        values: list[Any] = []
        for value in unpacker:
            values.append(value)
            end = unpacker.tell()
        yield values
    if end != size:
        raise ValueError("the data ends inside a value")


def extension(code: int, body: bytes) -> Extension:
    """An extension value, created without the library's checks, which cost as much as the packing."""
    made: Extension = _new(ExtType, (code, body))
    return made


class NestingError(ValueError):
    """The value is nested deeper than the specification allows."""

    def __init__(self) -> None:
        super().__init__(f"it is nested deeper than {DEPTH_MAX} levels")


class TimestampError(ValueError):
    """The value contains msgpack's own timestamp, extension code -1."""

    def __init__(self) -> None:
        super().__init__("extension code -1 is not in the table")


class UnusualKeyError(ValueError):
    """A map has a key that is neither str nor bin. `unpack_with_care` must check whether two keys are equal."""


unpack_small: Final[Any] = unpackb
"""`unpack` without a check of the size. Raises ValueError for a key that is neither str nor bin."""


def unpack(data: bytes, extension_hook: Callable[[int, bytes], object] = extension) -> object:
    """The one value in `data`. Raises what the hook raises, `UnusualKeyError` with a hook, or else what
    `broken_rule` explains."""
    if len(data) > _CHECK_BYTES_MIN:
        check_msgpack(data)
    if extension_hook is extension:
        return unpackb(data, ext_hook=extension_hook, strict_map_key=False)
    if len(data) > _LARGE_BYTES_MIN:
        return unpackb(data, ext_hook=extension_hook, object_pairs_hook=_map_of, strict_map_key=False)
    try:
        return unpackb(data, ext_hook=extension_hook)
    except ValueError as error:
        if "not allowed for map key" in str(error):
            raise UnusualKeyError from None
        raise


def unpack_checked(data: bytes, extension_hook: Callable[[int, bytes], object]) -> object:
    """Like `unpack`, but checks the keys of all maps, so that none is lost (VALUE-6). Takes twice the time."""
    if len(data) > _CHECK_BYTES_MIN:
        check_msgpack(data)
    return unpackb(data, ext_hook=extension_hook, object_pairs_hook=_map_of, strict_map_key=False)


def _map_of(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    check_keys([key for key, _ in pairs])
    return dict(pairs)


def check_msgpack(data: bytes) -> None:
    """Raises what `unpack` raises, unless `data` is exactly one valid value. Creates no objects.

    So no memory is allocated for elements that are announced but missing. It also accepts valid msgpack that
    Python cannot represent, such as a map with an array as a key.
    """
    unpacker = _reader(data)
    unpacker.skip()
    if (end := unpacker.tell()) != len(data):
        raise ExtraData(None, data[end:])


def is_packed_map(data: bytes) -> bool:
    """Whether `data`, a packed value, is a map."""
    return 0x80 <= data[0] <= 0x8F or data[0] in (0xDE, 0xDF)


def split_map(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """The keys and values of a packed map, each still packed."""
    unpacker = _reader(data)
    for _ in range(unpacker.read_map_header()):
        start = unpacker.tell()
        unpacker.skip()
        middle = unpacker.tell()
        unpacker.skip()
        yield data[start:middle], data[middle : unpacker.tell()]


def packed_field(data: bytes, name: str) -> bytes | None:
    """The packed value of that key; None unless `data` is a map that has it among its first valid fields."""
    try:
        fields = islice(split_map(data), _FIELDS_MAX) if is_packed_map(data) else ()
        return next((value for key, value in fields if key == pack(name)), None)
    except Exception:  # any error means that the data is invalid
        return None


def _reader(data: bytes) -> Any:
    unpacker = Unpacker(max_buffer_size=max(len(data), 1))
    unpacker.feed(data)
    return unpacker


def has_form(value: Any, forms: Container[tuple[object, ...]]) -> TypeGuard[list[Any]]:
    """Whether it is an array with the types of one of the forms. This takes a quarter of the time of
    `match`."""
    return value.__class__ is list and (*map(type, value),) in forms


def is_array(value: object) -> TypeGuard[list[Any]]:
    """Whether `unpack` created the value from an array."""
    return type(value) is list


def is_map(value: object) -> TypeGuard[dict[Any, Any]]:
    """Whether `unpack` created the value from a map."""
    return type(value) is dict


def broken_rule(error: Exception) -> tuple[str, str]:
    """The rule that the data breaks if `unpack` raised `error`, and an explanation for the error text."""
    text = text_of(error)
    match error:
        case ExtraData():
            return "FRAME-5", "bytes follow the value"
        case FormatError():
            return "FRAME-5", "0xc1 is not a msgpack format"
        case UnicodeDecodeError():
            return "PAYLOAD-4", f"the str {bytes(error.object[:32])!r} is not UTF-8 at byte {error.start}"
        case StackError() | RecursionError():
            return "PAYLOAD-6", "it has too many levels of nesting"
        case OutOfData():
            return "PAYLOAD-6", "it announces more than it holds"
        case ValueError() if "incomplete" in text or "exceeds" in text:
            return "PAYLOAD-6", "it announces more than it holds"
        case TypeError() if "unhashable" in text:
            return "PAYLOAD-1", "a map has an array or a map as a key"
        case _:
            return "PAYLOAD-2", clipped(text)


def check_value(data: bytes) -> None:
    """Raises `NestingError` or `TimestampError`. Ignores invalid msgpack, which the decoder rejects.

    Reading all values in Python is slower than decoding them in C, so it is done only if a quick search cannot
    exclude both faults.
    """
    if len(data) <= DEPTH_MAX:  # each level needs a byte, so there cannot be too many levels
        is_suspect = 0xFF in data and TIMESTAMP.search(data) is not None
    else:
        is_suspect = _may_nest_too_deep(data) or _may_hold_timestamp(data)
    if is_suspect:
        try:
            _walk(data)
        except IndexError:
            pass  # the data ends too early; the decoder has a better error text


_CONTAINERS: Final = bytes((*range(0x80, 0xA0), 0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9), *range(0xDC, 0xE0)))
"""First bytes of maps, arrays and extension values."""


def _may_nest_too_deep(data: bytes) -> bool:
    return len(data) - len(data.translate(None, _CONTAINERS)) > DEPTH_MAX


TIMESTAMP: Final = re.compile(rb"\xff(?:(?<=[\xd4-\xd8].)|(?<=\xc7..)|(?<=\xc8...)|(?<=\xc9.....))", re.DOTALL)
"""The code -1 after the first bytes of an extension value. The rare code comes first, to search fast."""
_LOOKS_MAX: Final = 16


def _may_hold_timestamp(data: bytes) -> bool:
    at = data.find(0xFF)
    for _ in range(_LOOKS_MAX):
        if at < 0:
            return False
        if TIMESTAMP.match(data, at):
            return True
        at = data.find(0xFF, at + 1)
    return True


def _walk(data: bytes) -> None:
    """Reads the bytes value by value and counts the open containers.

    An extension value is one level, and an array or map in its body is another.
    """
    outer: list[tuple[int, int]] = []
    missing, end = 1, 0  # for the innermost container: values left to read; end of an extension value's body
    at = 0
    while True:
        while missing == 0:
            if not outer:
                return
            at = max(at, end)
            missing, end = outer.pop()
        missing -= 1
        byte = data[at]
        if size := _SIZES[byte]:
            at += size
        elif width := _BLOB_WIDTHS.get(byte):
            at += 1 + width + int.from_bytes(data[at + 1 : at + 1 + width])
        else:
            if len(outer) == DEPTH_MAX:
                raise NestingError
            outer.append((missing, end))
            missing, at, end = _open(data, at)


def _open(data: bytes, at: int) -> tuple[int, int, int]:
    """For the container at `at`: how many values it has, where they begin, and where its body ends."""
    byte = data[at]
    if byte < 0xA0:
        return (byte & 0x0F) << (byte < 0x90), at + 1, 0
    if width := _COUNT_WIDTHS.get(byte):
        start = at + 1 + width
        return int.from_bytes(data[at + 1 : start]) << (byte >= 0xDE), start, 0
    width = _EXT_WIDTHS.get(byte, 0)
    start = at + 2 + width
    length = int.from_bytes(data[at + 1 : at + 1 + width]) if width else _FIXEXT_LENGTHS[byte]
    code = data[start - 1]
    if code == 0xFF:
        raise TimestampError
    return int(code in _PACKED), start, start + length


CHEAP_BYTES_MAX: Final = 256
"""Data of this size needs no call of `decoding_cost`."""

_FLAT_BYTES_MAX: Final = 4096
_FLAT_SETS_MAX: Final = 8
"""Data of this size is decoded in milliseconds, unless it has more frozensets inside each other."""

_CONTAINER_COST: Final = 3
_EXTENSION_COST: Final = 8
_TIMESTAMP_COST: Final = 1024
"""No valid value has one. As keys, many with the same hash would take quadratic time."""
_COPIED_BYTES: Final = 256
_SET_FACTOR: Final = 3
_MARK: Final = ord("?")
"""Ends the name of a field whose value is packed in a bin (spec COMMIT-8)."""


def decoding_cost(data: bytes, limit: int) -> int:
    """What decoding would cost in time and memory, in units of one number (spec CLIENT-6); 0 if very little.

    It creates no values, and stops soon after `limit`. Of invalid data it counts what a decoder could reach.
    """
    if len(data) <= _FLAT_BYTES_MAX and data.count(EXT_FROZENSET) <= _FLAT_SETS_MAX:
        return 0
    cost, sizes = 0, _SIZES
    parts = [(0, len(data), 1)]  # the data, and the bodies of extension values: start, end and factor
    while parts:
        at, end, factor = parts.pop()
        is_body = at > 0
        while at < end and cost <= limit:
            byte = data[at]
            if size := sizes[byte]:
                at += size
                cost += factor
            elif byte < 0xA0 or byte >= 0xDC:
                at += 1 + _COUNT_WIDTHS.get(byte, 0)
                cost += factor * _CONTAINER_COST
            elif width := _BLOB_WIDTHS.get(byte):
                size = int.from_bytes(data[at + 1 : at + 1 + width])
                is_marked = is_body and data[at - 1] == _MARK and byte < 0xD9 and size <= OPTIONAL_BYTES_MAX
                at += 1 + width + size
                cost += factor * (_EXTENSION_COST * size + 1 if is_marked else 1)
            else:
                width = _EXT_WIDTHS.get(byte, 0)
                start = at + 2 + width
                at = start + (int.from_bytes(data[at + 1 : start - 1]) if width else _FIXEXT_LENGTHS[byte])
                if at <= end:
                    code = data[start - 1]
                    cost += factor * _EXTENSION_COST + (at - start) // _COPIED_BYTES
                    cost += _TIMESTAMP_COST * (code == 0xFF)
                    if code in _PACKED:  # each set around a value checks it again
                        parts.append((start, at, factor + _SET_FACTOR * (code in (EXT_SET, EXT_FROZENSET))))
    return cost


def decoding_cost_limit(frame_bytes_max: int) -> int:
    """The most that a value of a client may weigh. It grows with frames above the default size."""
    return max(WEIGHT_MAX, WEIGHT_MAX * frame_bytes_max // FRAME_BYTES_MAX)


def too_expensive_error(limit: int) -> SerializationError:
    """The error for a value whose `decoding_cost` is above the limit."""
    return SerializationError(
        f"the value has too many parts: decoding it costs more than {limit:,} numbers would. Send it in "
        "pieces or as bytes, or raise max_frame_size on the receiver"
    )


_SIZES: Final = (
    *(1 for _ in range(0x80)),  # small integers
    *(0 for _ in range(0x80, 0xA0)),  # small maps and arrays
    *range(1, 33),  # short strs
    *(1, 1, 1, 1),  # nil, a format never used, false, true
    *(0, 0, 0, 0, 0, 0),  # bins and extension values
    *(5, 9, 2, 3, 5, 9, 2, 3, 5, 9),  # floats and integers
    *(0 for _ in range(0xD4, 0xE0)),  # extension values, strs, arrays, maps
    *(1 for _ in range(0xE0, 0x100)),  # small negative integers
)
"""The length of a value by its first byte; 0 if the length depends on more bytes."""
_BLOB_WIDTHS: Final = MappingProxyType({0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4})
_COUNT_WIDTHS: Final = MappingProxyType({0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4})
_EXT_WIDTHS: Final = MappingProxyType({0xC7: 1, 0xC8: 2, 0xC9: 4})
_FIXEXT_LENGTHS: Final = MappingProxyType({0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16})
_PACKED: Final = EXT_NAMES.keys() - EXT_RAW
"""Extension codes whose bodies are msgpack."""


_new: Final[Any] = tuple.__new__  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]
