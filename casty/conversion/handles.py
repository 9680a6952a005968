"""Updates the timer handles inside encoded values. A handle holds its timer's store key, which has changed."""

from collections.abc import Mapping
from typing import Any, Final

import msgpack

from casty.base._protocol import EXT_DATACLASS, EXT_RAW
from casty.replicated.store.keys import TIMER_TYPE
from casty.serialization.packing import is_array, is_map, pack

_TIMER_TYPE: Final = pack(TIMER_TYPE)


def with_new_handles(data: bytes, handles: Mapping[bytes, bytes]) -> bytes:
    """Return an encoded value in which each handle has the key that `handles` gives for its old one.

    The handle of a finished timer keeps its key. No timer has that key, so the handle still reports `is_done`.
    """

    def updated(value: Any) -> object:
        if isinstance(value, msgpack.ExtType) and value.code not in EXT_RAW and _TIMER_TYPE in value.data:
            body = _unpack(value.data)
            if value.code == EXT_DATACLASS and body[0] == TIMER_TYPE:
                body[1]["key"] = handles.get(body[1]["key"], body[1]["key"])
            return msgpack.ExtType(value.code, pack(updated(body)))
        if is_array(value):
            return [updated(item) for item in value]
        if is_map(value):
            return {updated(key): updated(item) for key, item in value.items()}
        return value

    return pack(updated(_unpack(data))) if _TIMER_TYPE in data else data


def _unpack(data: bytes) -> Any:
    """Decode one level of a value. Extensions stay encoded, so none of the application's classes is needed."""
    return msgpack.unpackb(data, strict_map_key=False)
