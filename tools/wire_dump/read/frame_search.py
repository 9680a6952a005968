"""Finds a frame boundary in a stream that starts in the middle of a frame.

Frames have no magic number. However, there are few frame types, names are short and have a known syntax, and
each frame is followed by another header. A chain of three plausible headers is therefore taken as a boundary.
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
"""The number of consecutive plausible headers required to accept a frame boundary."""
HEAD_BYTES: Final = 7
CANDIDATES_MAX: Final = 256
_TYPE: Final = re.compile(b"[" + re.escape(bytes(FRAME_NAMES)) + b"]")
_NODE_ID: Final = re.compile(rb"[A-Za-z0-9._:-]+")
_WITH_FIELDS: Final = frozenset(shape.partition(".")[0] for shape in SHAPES)


def frame_size(data: bytes | bytearray, at: int) -> int | None:
    """Return the size of the frame at offset `at`, 0 if its header is incomplete, or None if it is
    implausible.
    """
    buffered = len(data) - at
    if buffered <= 0:
        return 0
    frame_name = FRAME_NAMES.get(data[at])
    if frame_name is None:
        return None
    if buffered < 3:
        return 0
    length = data[at + 1] << 8 | data[at + 2]
    if not _fits(frame_name, length):
        return None
    name = bytes(data[at + 3 : at + 3 + length])
    if frame_name == "node" and name and not _NODE_ID.fullmatch(name):
        return None
    if buffered < HEAD_BYTES + length:
        return 0
    if not _is_text(name):
        return None
    size = HEAD_BYTES + length + int.from_bytes(data[at + 3 + length : at + HEAD_BYTES + length])
    if size > FRAME_BYTES_MAX:
        return None
    if size > HEAD_BYTES + length < buffered and TYPE_NAMES[data[at]] in _WITH_FIELDS:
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


class FrameSearch:
    """An incremental search for the first chain of plausible frame headers in a stream."""

    def __init__(self, skipped: int = 0) -> None:
        self._data = bytearray()
        self._scanned = 0
        self._candidates: list[tuple[int, int, int]] = []  # (start, offset of next header, headers so far)
        self.skipped = skipped
        """The number of bytes discarded because no chain of headers starts in them."""

    @property
    def buffered(self) -> int:
        return len(self._data)

    def feed(self, data: bytes) -> bytes | None:
        """Add data to the search. Return all bytes from the first frame boundary onward, or None if not yet
        found.
        """
        self._data += data
        undecided: list[tuple[int, int, int]] = []
        for candidate in self._candidates:
            found = self._follow(*candidate, undecided)
            if found is not None:
                return self._take_from(found)
        self._candidates = undecided
        found = self._scan(at_eof=False)
        if found is not None:
            return self._take_from(found)
        if len(self._candidates) > CANDIDATES_MAX:
            del self._candidates[:-CANDIDATES_MAX]
        self._discard_prefix()
        return None

    def finish(self) -> bytes | None:
        """Finish the search at the end of the stream, accepting a shorter chain that ends exactly there.

        Return the bytes from the start of the chain onward, or None if there is no such chain.
        """
        found = self._scan(at_eof=True)
        if found is not None:
            return self._take_from(found)
        return self.take_short_chain()

    def take_short_chain(self) -> bytes | None:
        """Return the bytes of a chain of any length that ends exactly where the data ends, or None."""
        ends = [begin for begin, next, _ in self._candidates if next == len(self._data)]
        return self._take_from(min(ends)) if ends else None

    def _scan(self, *, at_eof: bool) -> int | None:
        """Scan the new bytes, and return the offset of the first complete chain of headers, or None.

        The scan pauses at an incomplete header, unless `at_eof` says that no more data will arrive.
        """
        while (type := _TYPE.search(self._data, self._scanned)) is not None:
            self._scanned = type.start()
            size = frame_size(self._data, self._scanned)
            if size == 0 and not at_eof:
                return None
            if size:
                found = self._follow(self._scanned, self._scanned + size, 1, self._candidates)
                if found is not None:
                    return found
            self._scanned += 1
        self._scanned = len(self._data)
        return None

    def _follow(self, begin: int, next: int, headers: int, undecided: list[tuple[int, int, int]]) -> int | None:
        """Extend a candidate chain of headers, and return its start offset if it is now long enough.

        Otherwise return None, after appending the candidate to `undecided` if it only needs more data.
        """
        while headers < CHAIN:
            size = frame_size(self._data, next)
            if size is None:
                return None
            if size == 0:
                undecided.append((begin, next, headers))
                return None
            next = next + size
            headers = headers + 1
        return begin

    def _take_from(self, begin: int) -> bytes:
        self.skipped += begin
        rest = bytes(self._data[begin:])
        self._data.clear()
        return rest

    def _discard_prefix(self) -> None:
        """Discard the buffered bytes that precede the earliest candidate chain."""
        keep = min([self._scanned, *(begin for begin, _, _ in self._candidates)])
        if keep:
            del self._data[:keep]
            self._scanned -= keep
            self._candidates = [
                (begin - keep, next - keep, headers) for begin, next, headers in self._candidates
            ]
            self.skipped += keep
