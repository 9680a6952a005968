"""Estimate the time and memory that decoding a client's value would take, without decoding it (CLIENT-6).

One unit is the cost of a number or a string that msgpack decodes in C. Whatever needs Python code costs more:
an extension value, and each value that must be hashed, copied or rearranged afterwards.
"""

from typing import Final

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.msgpack_formats import (
    BLOB_WIDTHS,
    COUNT_WIDTHS,
    EXT_WIDTHS,
    FIXEXT_LENGTHS,
    PACKED_CODES,
    SIZES,
)

CHEAP_BYTES_MAX: Final = 256
"""Data up to this size is always cheap to decode, so callers can skip `decoding_cost`."""

_FLAT_BYTES_MAX: Final = 4096
_FLAT_SETS_MAX: Final = 8
"""Data within both of these limits (size and number of frozensets) is given a decoding cost of zero."""

_ARRAY_COST: Final = 4
_MAP_COST: Final = 8
_EXTENSION_COST: Final = 64
_TIMESTAMP_COST: Final = 8192
"""A msgpack timestamp is never valid in Casty, and a map with such keys can take quadratic time to decode."""
_COPIED_BYTES: Final = 32
"""Each time that an extension value's body has this many bytes, it costs one more."""
_SQUARED_INTEGER_BYTES: Final = 16
"""Divides the squared length of a big integer. Comparing one with a Decimal takes quadratic time."""

# A surcharge is added to the cost of every value inside something, at any depth.
_KEY_SURCHARGE: Final = 8
"""For a map key that is neither str nor bytes, because its hash must be checked for collisions."""
_SET_SURCHARGE: Final = 24
_TABLE_SURCHARGE: Final = 8
_RECORD_SURCHARGE: Final = 8
_FREE_RECORD_DEPTH: Final = 4
"""Each dataclass nested deeper than this has a surcharge, because it may copy its contents."""

_MARK: Final = ord("?")
"""The last byte of an optional field's name. Such a field holds nested msgpack (spec COMMIT-8)."""

type _Part = tuple[int, int, int, int]
"""The payload or an extension value's body: its start, its end, its surcharge and the dataclasses around it."""


def is_trivially_cheap(data: bytes) -> bool:
    """Return whether `data` is too small to be expensive, so that its decoding cost counts as 0."""
    return len(data) <= _FLAT_BYTES_MAX and data.count(p.EXT_FROZENSET) <= _FLAT_SETS_MAX


def decoding_cost(data: bytes, limit: int) -> int:
    """Return the decoding cost of `data`, or 0 if it is trivially cheap.

    Counting stops soon after `limit` is exceeded. For malformed data, the cost covers whatever a decoder could
    reach.
    """
    return 0 if is_trivially_cheap(data) else exact_decoding_cost(data, limit)


def exact_decoding_cost(data: bytes, limit: int) -> int:
    """Return the decoding cost of `data`, even if it is trivially cheap. See `decoding_cost` for `limit`."""
    cost = 0
    parts: list[_Part] = [(0, len(data), 0, 0)]
    while parts and cost <= limit:
        cost += _cost_of_part(data, parts.pop(), limit - cost, parts)
    return cost


def _cost_of_part(data: bytes, part: _Part, limit: int, parts: list[_Part]) -> int:
    """Return the cost of a part's own values, and add the bodies of its extension values to `parts`."""
    at, end, surcharge, records = part
    is_body = at > 0
    is_padding_next = is_body and data[at - 1] == p.EXT_TABLE
    are_fields_next = is_body and data[at - 1] == p.EXT_DATACLASS
    sizes = SIZES
    scalar_cost = 1 + surcharge
    cost = 0
    left = 1  # values left in the innermost container; in a map, a key leaves an odd number
    is_map = False
    outer: list[tuple[int, bool]] = []
    while at < end and cost <= limit:
        if not left:
            if not outer:
                break
            left, is_map = outer.pop()
        left -= 1
        byte = data[at]
        if size := sizes[byte]:
            at += size
            cost += scalar_cost
            if is_map and left & 1 and not 0xA0 <= byte < 0xC0:
                cost += _KEY_SURCHARGE
        elif byte < 0xA0 or byte >= 0xDC:
            if left:
                outer.append((left, is_map))
            width = 0 if byte < 0xA0 else COUNT_WIDTHS[byte]
            left = int.from_bytes(data[at + 1 : at + 1 + width]) if width else byte & 0x0F
            at += 1 + width
            is_map = byte < 0x90 or byte >= 0xDE
            if is_map:
                left *= 2
                are_fields_next = False
            cost += surcharge + (_MAP_COST if is_map else _ARRAY_COST)
        elif width := BLOB_WIDTHS.get(byte, 0):
            size = int.from_bytes(data[at + 1 : at + 1 + width])
            is_optional = is_body and data[at - 1] == _MARK and byte < 0xD9 and size <= p.OPTIONAL_BYTES_MAX
            # Each byte of these may stand for an extension value that this scan does not see.
            cost += size * (_EXTENSION_COST + surcharge) if is_optional or is_padding_next else 0
            cost += scalar_cost
            is_padding_next = False
            at += 1 + width + size
        else:
            width = EXT_WIDTHS.get(byte, 0)
            start = at + 2 + width
            at = start + (int.from_bytes(data[at + 1 : start - 1]) if width else FIXEXT_LENGTHS[byte])
            if at <= end:
                if is_padding_next or are_fields_next:  # the value may hide padding or optional fields
                    cost += (at - start) * (_EXTENSION_COST + surcharge)
                own_surcharge = surcharge + (_KEY_SURCHARGE if is_map and left & 1 else 0)
                cost += _cost_of_extension(data[start - 1], (start, at, own_surcharge, records), parts)
    return cost


def _cost_of_extension(code: int, body: _Part, parts: list[_Part]) -> int:
    """Return the cost of an extension value itself, and add its body to `parts` if that is msgpack."""
    start, end, surcharge, records = body
    cost = _EXTENSION_COST + surcharge + (end - start) // _COPIED_BYTES
    if code == 0xFF:
        return cost + _TIMESTAMP_COST
    if code == p.EXT_BIGINT:
        return cost + (end - start) ** 2 // _SQUARED_INTEGER_BYTES
    if code in (p.EXT_SET, p.EXT_FROZENSET):  # every enclosing set checks its elements again
        surcharge += _SET_SURCHARGE
    elif code == p.EXT_TABLE:
        surcharge += _TABLE_SURCHARGE
        records += _FREE_RECORD_DEPTH
    elif code == p.EXT_DATACLASS:
        surcharge += _RECORD_SURCHARGE if records >= _FREE_RECORD_DEPTH else 0
        records += 1
    if code in PACKED_CODES:
        parts.append((start, end, surcharge, records))
    return cost


def decoding_cost_limit(frame_bytes_max: int) -> int:
    """Return the maximum decoding cost of a client's value, scaled up if the frame size limit was raised."""
    return max(p.WEIGHT_MAX, p.WEIGHT_MAX * frame_bytes_max // p.FRAME_BYTES_MAX)


def too_expensive_error(limit: int) -> SerializationError:
    """Create the error for a value whose decoding cost exceeds `limit`."""
    return SerializationError(
        f"the value is too expensive to decode: it exceeds the cost of {limit:,} numbers. Send it in "
        "pieces or as bytes, or raise max_frame_size on the receiver"
    )
