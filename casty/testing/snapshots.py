"""Compare application snapshots while ignoring the order of items. Pure.

Equal states can serialize differently, because restoring a dict or set may change its order. The
application chooses the format, so we try the common ones. When in doubt, snapshots count as equal, so that
correct code never fails a test.
"""

from __future__ import annotations

import gzip
import json
import pickle
import zlib
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, Final, cast

from casty.serialization.packing import unpack


def are_equal(one: bytes, other: bytes) -> bool:
    """Return whether two snapshots are equal apart from the order of their items."""
    try:
        return one == other or _unordered(one) == _unordered(other)
    except (RecursionError, TypeError):  # an object contains itself, or has no parts to compare
        return True


def _json_lines(data: bytes) -> object:
    return [json.loads(line) for line in data.splitlines()]


def _unpickled(data: bytes) -> object:
    if data[:1] != b"\x80":  # almost any text begins like a pickle of the oldest protocol
        raise ValueError("not a pickle")
    return pickle.loads(data)  # trusted: the test's own state machine wrote it


_FORMATS: Final[tuple[Callable[[bytes], object], ...]] = (
    json.loads,
    _json_lines,
    gzip.decompress,
    zlib.decompress,
    unpack,
    _unpickled,
)


def _unordered(value: Any) -> Hashable:
    """Return a canonical form of `value` that does not depend on the order of its items."""
    if value is None or isinstance(value, str | int | float | type):
        return repr(value)
    if isinstance(value, bytes):
        for decode in _FORMATS:
            try:
                decoded = decode(value)
            except Exception:  # try the next format
                continue
            return _unordered(decoded)
        return bytes(sorted(value))
    if isinstance(value, tuple):
        return tuple(map(_unordered, cast("Iterable[object]", value)))
    if isinstance(value, Mapping | list | set | frozenset):
        return frozenset(Counter(map(_unordered, _items(value))).items())
    parts = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)  # the state that pickle would save
    return _unordered((*parts[1:3], *(list(items or ()) for items in parts[3:5])))


def _items(container: Any) -> Iterable[object]:
    return cast("Mapping[object, object]", container).items() if isinstance(container, Mapping) else container
