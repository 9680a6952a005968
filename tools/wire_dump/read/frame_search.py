"""Finds a frame boundary in a stream that starts in the middle of a frame.

Frames have no magic number. However, there are few frame types, names are short and have a known syntax, and
each frame is followed by another header. A chain of three plausible headers is therefore taken as a boundary,
provided that its first frame is valid. Headers alone are too weak: arrays of small numbers are full of them,
and sooner or later the length in a false one points at a real frame.
"""

import re
from typing import Final

from conformance._protocol import (
    FRAME_BYTES_MAX,
    FRAME_NAMES,
    HEARTBEAT,
    NAME_BYTES_MAX,
    NODE_ID_BYTES_MAX,
    SHAPES,
    TYPE_NAMES,
)
from conformance.wire.examine import examine
from conformance.wire.frame import Frame

CHAIN: Final = 3
"""The number of consecutive plausible headers required to accept a frame boundary."""
HEAD_BYTES: Final = 7
CANDIDATES_MAX: Final = 256
DECODED_RATIO_MAX: Final = 8
"""How many bytes a search may decode for each byte fed. Overlapping candidates could cost quadratic time."""
# HEARTBEAT starts no chain, because any name and payload are valid in it. The type is followed by the high
# byte of the name's length, which is zero.
_TYPE: Final = re.compile(b"[" + re.escape(bytes(FRAME_NAMES.keys() - {HEARTBEAT})) + rb"](?![^\0])")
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


def _chained_size(data: bytearray, at: int) -> int | None:
    """Return `frame_size` for a header in a chain, where empty actor names and payloads are implausible too.

    Runs of zeros in binary data would otherwise look like headers.
    """
    size = frame_size(data, at)
    if not size or data[at] == HEARTBEAT:
        return size
    name_length = data[at + 2]
    if size == HEAD_BYTES + name_length or (FRAME_NAMES[data[at]] == "actor" and not name_length):
        return None
    return size


class FrameSearch:
    """An incremental search for the first chain of plausible frame headers in a stream."""

    def __init__(self, skipped: int = 0) -> None:
        self._data = bytearray()
        self._scanned = 0
        self._decoding_budget = 0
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
        self._decoding_budget += DECODED_RATIO_MAX * len(data)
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
        for begin, next, _ in self._candidates:
            if next == len(self._data) and self._is_valid_frame(begin):
                return self._take_from(begin)
        return None

    def _scan(self, *, at_eof: bool) -> int | None:
        """Scan the new bytes, and return the offset of the first complete chain of headers, or None.

        The scan pauses at an incomplete header, unless `at_eof` says that no more data will arrive.
        """
        while (type := _TYPE.search(self._data, self._scanned)) is not None:
            self._scanned = type.start()
            size = _chained_size(self._data, self._scanned)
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
            size = _chained_size(self._data, next)
            if size is None:
                return None
            if size == 0:
                undecided.append((begin, next, headers))
                return None
            next = next + size
            headers = headers + 1
        return begin if self._is_valid_frame(begin) else None

    def _is_valid_frame(self, begin: int) -> bool:
        """Return whether the completely buffered frame at offset `begin` matches its schema."""
        size = frame_size(self._data, begin)
        if not size or size > self._decoding_budget:
            return False
        self._decoding_budget -= size
        name_end = begin + 3 + self._data[begin + 2]
        name = bytes(self._data[begin + 3 : name_end])
        payload = bytes(self._data[name_end + 4 : begin + size])
        return not examine(Frame(self._data[begin], name, payload), None).problems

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
