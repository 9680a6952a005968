"""Searches a stream for the first frame, if it does not begin with one.

Frames have no magic number. But there are few types, names are short and have a known form, and the next header
follows each frame. Three plausible headers in a row are accepted.
"""

from __future__ import annotations

import re
from typing import Final

from conformance._protocol import (
    FRAME_BYTES_MAX,
    FRAME_NAMES,
    NAME_BYTES_MAX,
    NODE_ID_BYTES_MAX,
    SHAPES,
    TYPE_NAMES,
)

CHAIN: Final = 3
"""The number of plausible headers in a row that are accepted."""
HEAD_BYTES: Final = 7
CANDIDATES_MAX: Final = 256
_TYPE: Final = re.compile(b"[" + re.escape(bytes(FRAME_NAMES)) + b"]")
_NODE_ID: Final = re.compile(rb"[A-Za-z0-9._:-]+")
_WITH_FIELDS: Final = frozenset(shape.partition(".")[0] for shape in SHAPES)


def frame_size(data: bytes | bytearray, at: int) -> int | None:
    """The size of the frame that begins at `at`; 0 if more bytes are needed, None if this is not a header."""
    held = len(data) - at
    if held <= 0:
        return 0
    frame_name = FRAME_NAMES.get(data[at])
    if frame_name is None:
        return None
    if held < 3:
        return 0
    length = data[at + 1] << 8 | data[at + 2]
    if not _fits(frame_name, length):
        return None
    name = bytes(data[at + 3 : at + 3 + length])
    if frame_name == "node" and name and not _NODE_ID.fullmatch(name):
        return None
    if held < HEAD_BYTES + length:
        return 0
    if not _is_text(name):
        return None
    size = HEAD_BYTES + length + int.from_bytes(data[at + 3 + length : at + HEAD_BYTES + length])
    if size > FRAME_BYTES_MAX:
        return None
    if size > HEAD_BYTES + length < held and TYPE_NAMES[data[at]] in _WITH_FIELDS:
        first = data[at + HEAD_BYTES + length]
        return size if first & 0xF0 == 0x80 or first in (0xDE, 0xDF) else None
    return size


def _fits(frame_name: str, length: int) -> bool:
    if frame_name == "empty":
        return length == 0
    if frame_name == "node":
        return 0 < length <= NODE_ID_BYTES_MAX
    return length <= NAME_BYTES_MAX


def _is_text(name: bytes) -> bool:
    try:
        return name.decode().isprintable()
    except UnicodeDecodeError:
        return False


class Search:
    """Searches for the first chain of plausible headers, as bytes arrive."""

    def __init__(self, skipped: int = 0) -> None:
        self._data = bytearray()
        self._scanned = 0
        self._open: list[tuple[int, int, int]] = []  # begins at, next header at, headers so far
        self.skipped = skipped
        """The number of bytes in which no chain begins."""

    @property
    def held(self) -> int:
        return len(self._data)

    def feed(self, data: bytes) -> bytes | None:
        """The bytes from the start of a chain, or None if there is none yet."""
        self._data += data
        still: list[tuple[int, int, int]] = []
        for candidate in self._open:
            found = self._follow(*candidate, still)
            if found is not None:
                return self._taken(found)
        self._open = still
        found = self._scan(is_whole=False)
        if found is not None:
            return self._taken(found)
        if len(self._open) > CANDIDATES_MAX:
            del self._open[:-CANDIDATES_MAX]
        self._forget()
        return None

    def finish(self) -> bytes | None:
        """At the end of the stream: the bytes from the first candidate whose last frame ends there, or None."""
        found = self._scan(is_whole=True)
        if found is not None:
            return self._taken(found)
        ends = [begin for begin, next, _ in self._open if next == len(self._data)]
        return self._taken(min(ends)) if ends else None

    def _scan(self, *, is_whole: bool) -> int | None:
        """The first place where a complete chain begins, or None.

        Stops at an incomplete header, unless `is_whole` says that the stream has ended.
        """
        while (type := _TYPE.search(self._data, self._scanned)) is not None:
            self._scanned = type.start()
            size = frame_size(self._data, self._scanned)
            if size == 0 and not is_whole:
                return None
            if size:
                found = self._follow(self._scanned, self._scanned + size, 1, self._open)
                if found is not None:
                    return found
            self._scanned += 1
        self._scanned = len(self._data)
        return None

    def _follow(self, begin: int, next: int, headers: int, still: list[tuple[int, int, int]]) -> int | None:
        """Follows a chain. Returns its beginning if it is complete."""
        while headers < CHAIN:
            size = frame_size(self._data, next)
            if size is None:
                return None
            if size == 0:
                still.append((begin, next, headers))
                return None
            next, headers = next + size, headers + 1
        return begin

    def _taken(self, begin: int) -> bytes:
        self.skipped += begin
        rest = bytes(self._data[begin:])
        self._data.clear()
        return rest

    def _forget(self) -> None:
        """Drops the bytes before the first candidate."""
        keep = min([self._scanned, *(begin for begin, _, _ in self._open)])
        if keep:
            del self._data[:keep]
            self._scanned -= keep
            self._open = [(begin - keep, next - keep, headers) for begin, next, headers in self._open]
            self.skipped += keep
