"""The ids of timers, sent messages and jobs. Each is derived from the id of its cause (spec JOB-2). Pure.

After a restore, timers and jobs run again, and clients repeat their calls. The same cause then gives the same
ids, so a provider recognises a payment that it has made.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

from casty.base import _protocol as p
from casty.values.dataclass_codec import OPTIONAL
from casty.values.packing import is_array, is_map, pack, unpack_checked
from casty.values.records import LOOSE, UNSET

ID_BYTES: Final = 16


def derive(*parts: object) -> bytes:
    """The id for these plain values."""
    return blake2b(pack(parts), digest_size=ID_BYTES).digest()


def text_of(value: bytes) -> str:
    """An id as a UUID of version 8, which providers accept as an idempotency key (RFC 9562 §5.8)."""
    digits = value.hex()
    variant = "89ab"[value[8] >> 4 & 3]
    return f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:]}"


def fingerprint(message: bytes) -> bytes:
    """An id for an encoded value. The order of its maps and sets, the modules of its classes, and fields that
    have their defaults do not count. So it stays the same through a deploy."""
    try:
        return _digest(unpack_checked(message, _digest_of_extension))
    except Exception:  # a client may send any bytes; they are refused when they are decoded
        return derive(message)


def _digest(value: Any) -> bytes:
    if is_map(value):
        return derive("map", sorted([_digest(key) + _digest(item) for key, item in value.items()]))
    return derive("array", [_digest(item) for item in value]) if is_array(value) else derive(value)


def _digest_of_extension(code: int, body: bytes) -> bytes:
    if code in p.EXT_RAW:
        return derive(code, body)
    value: Any = unpack_checked(body, _digest_of_extension)
    if code in (p.EXT_DATACLASS, p.EXT_ENUM, p.EXT_MEMBER):
        value[0] = value[0].rpartition(":")[2]
    if code == p.EXT_DATACLASS:
        value[1] = {name: field for name, field in value[1].items() if not name.endswith(OPTIONAL)}
        value[1].pop(UNSET, None)
        value[1].pop(LOOSE, None)
    if code in (p.EXT_SET, p.EXT_FROZENSET):
        value.sort(key=_digest)
    return derive(code, _digest(value))
