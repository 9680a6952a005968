"""Compare application snapshots while ignoring the order of the items of dicts and sets. Pure.

Equal states can serialize differently, because restoring a dict or set may change its order. The application
chooses the format, so we try the common ones. Snapshots in any other format must be identical.
"""

import copyreg
import gzip
import json
import pickle
import zlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterable, Mapping
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final, cast

from casty.serialization.packing import unpack


def are_equal(one: bytes, other: bytes) -> bool:
    """Return whether two snapshots are equal apart from the order of their dicts and sets."""
    return one == other or _canonical(one, ()) == _canonical(other, ())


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


def _canonical(value: Any, parents: tuple[int, ...]) -> Hashable:
    """Return a form of `value` without the order of its dicts and sets. `parents` are its containers' ids."""
    if value is None or isinstance(value, str | int | float | type | FunctionType | BuiltinFunctionType):
        return repr(value)
    if id(value) in parents:
        return parents.index(id(value))
    parents = (*parents, id(value))
    if isinstance(value, bytes):
        for decode in _FORMATS:
            try:
                decoded = decode(value)
            except Exception:  # try the next format
                continue
            return _canonical(decoded, parents)
        return value
    if isinstance(value, tuple | list):
        return tuple(_canonical(item, parents) for item in cast("Iterable[object]", value))
    if isinstance(value, Mapping | set | frozenset) and not isinstance(value, OrderedDict):
        return frozenset(Counter(_canonical(item, parents) for item in _items(value)).items())
    # This is the state that pickle would save. Protocol 5 would wrap the data of an array in a buffer.
    reduce: Any = copyreg.dispatch_table.get(type(cast("object", value)))
    parts = reduce(value) if reduce else cast("Any", value).__reduce_ex__(4)
    return _canonical((*parts[:3], *(list(items or ()) for items in parts[3:5])), parents)


def _items(container: Any) -> Iterable[object]:
    return cast("Mapping[object, object]", container).items() if isinstance(container, Mapping) else container
