"""Locate the part of a value that cannot be encoded, so errors can name it: `Order.items[3].price`.

The search blocks the event loop, and encoding each part separately is far slower than encoding the whole. So
only a small value is examined part by part. A large one is first narrowed down to the child that fails.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from casty.base._protocol import DEPTH_MAX
from casty.base.text import shown, text_of
from casty.serialization.round_trip import PLAIN
from casty.serialization.value_limits import NestingError

_PATH_SHOWN_MAX = 120
"""Maximum length of a path in an error message, in characters. Cyclic values have endless paths."""

_SMALL_PARTS_MAX: Final = 512
"""Maximum number of parts, at all depths, in a value that is examined part by part."""

_NARROWING_LEVELS_MAX: Final = 8
"""Maximum number of large values on a path. Each is encoded again, so the path is cut off after them."""

_BATCH_PARTS: Final = 256
"""The number of a large container's children that are encoded together."""

_TOO_DEEP: Final = f"nested deeper than {DEPTH_MAX} levels; perhaps it contains itself"


class Parts(NamedTuple):
    """The children of a container or record, as they are encoded."""

    levels: int
    """How many levels of nesting the value adds."""
    children: Sequence[object]
    segment_of: Callable[[int], str]
    """Returns the path segment, such as `.price` or `[3]`, of the child at a position."""


def locate_error(
    value: object,
    error: Exception,
    parts_of: Callable[[object], Parts | None],
    encode: Callable[[object], object],
) -> str | None:
    """Return "path: reason" for the innermost part of `value` that cannot be encoded, or None.

    Args:
        value: The value that could not be encoded.
        error: The exception that encoding it raised.
        parts_of: Returns a value's children, or None for a leaf.
        encode: Encodes a part by itself. Its exception, or that of `parts_of`, provides the reason.
    """
    root = type(value).__name__
    fault = _Search(parts_of, encode).narrow_down(value, root, error)
    if fault is None:
        return None
    return fault.removeprefix(f"{root}: ")


class _TooManyPartsError(Exception):
    """A value is too large to be examined part by part."""


class _Search:
    """One search for the part of a value that cannot be encoded."""

    def __init__(self, parts_of: Callable[[object], Parts | None], encode: Callable[[object], object]) -> None:
        self._parts_of = parts_of
        self._encode = encode
        self._parts_left = 0

    def narrow_down(self, value: object, path: str, error: Exception) -> str | None:
        """Describe the fault in a value, by following its failing children until one is small."""
        for _ in range(_NARROWING_LEVELS_MAX):
            self._parts_left = _SMALL_PARTS_MAX
            try:
                return self._examine(value, path, 0)
            except _TooManyPartsError:
                pass
            if _is_nesting_error(error):  # encoding a cycle again would repeat its contents hundreds of times
                return _format_error(path + (self._path_too_deep(value, 0, set()) or ""), _TOO_DEEP)
            parts = self._readable_parts(value)
            failure = None if parts is None else self._first_failure(parts.children)
            if parts is None or failure is None:
                break
            position, error = failure
            value = parts.children[position]
            path += parts.segment_of(position)
        return _format_error(path, _reason(error))

    def _examine(self, value: object, path: str, depth: int) -> str | None:
        """Describe the first fault in a value, by encoding each part. May raise _TooManyPartsError."""
        try:
            parts = self._parts_of(value)
        except Exception as unreadable:
            return _format_error(path, _reason(unreadable))
        if parts is not None:
            if depth + parts.levels > DEPTH_MAX:
                return _format_error(path, _TOO_DEEP)
            self._parts_left -= len(parts.children)
            if self._parts_left < 0:
                raise _TooManyPartsError
            for position, child in enumerate(parts.children):
                if fault := self._examine(child, path + parts.segment_of(position), depth + parts.levels):
                    return fault
        error = self._error_of(value)  # even if every part can be encoded, the whole may not
        return None if error is None else _format_error(path, _reason(error))

    def _first_failure(self, children: Sequence[object]) -> tuple[int, Exception] | None:
        """Return the position and the error of the first child that cannot be encoded, if there is one."""
        for start in range(0, len(children), _BATCH_PARTS):
            batch = list(children[start : start + _BATCH_PARTS])
            if len(batch) == _BATCH_PARTS and self._error_of(batch) is None:
                continue
            for position, child in enumerate(batch, start):
                if (error := self._error_of(child)) is not None:
                    return position, error
        return None

    def _path_too_deep(self, value: object, depth: int, ancestors: set[int]) -> str | None:
        """Return the path from `value` to the first part that closes a cycle or exceeds the nesting limit."""
        parts = self._readable_parts(value)
        if parts is None:
            return None
        if id(value) in ancestors or depth + parts.levels > DEPTH_MAX:
            return ""
        ancestors.add(id(value))
        for position, child in enumerate(parts.children):
            if type(child) not in PLAIN:
                path = self._path_too_deep(child, depth + parts.levels, ancestors)
                if path is not None:
                    return parts.segment_of(position) + path
        ancestors.remove(id(value))
        return None

    def _readable_parts(self, value: object) -> Parts | None:
        try:
            return self._parts_of(value)
        except Exception:  # reading a record's fields can run the application's code
            return None

    def _error_of(self, value: object) -> Exception | None:
        try:
            self._encode(value)
        except Exception as error:
            return error
        return None


def _is_nesting_error(error: Exception) -> bool:
    # msgpack reports its own limit with a plain ValueError.
    return isinstance(error, NestingError | RecursionError) or text_of(error).startswith("recursion limit")


def _reason(error: Exception) -> str:
    if isinstance(error, UnicodeEncodeError):
        text = shown(error.object)
        return f"the str {text} cannot be sent as UTF-8: it has an unpaired surrogate at {error.start}"
    return text_of(error)


def _format_error(path: str, text: str) -> str:
    if len(path) > _PATH_SHOWN_MAX:
        path = f"{path[:_PATH_SHOWN_MAX]}…"
    return f"{path}: {text}"
