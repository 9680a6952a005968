"""`OpenSnapshot`: a snapshot file that stays readable after its removal, and the index file beside it.

An index covers one range of the snapshot's data, and has checksums for the blocks in it. This module handles
only its envelope, in which all integers are big-endian:

    CRC-32 of the rest, u32 │ version, u32 │ offset, u64 │ size, u64 │ CRC-32 of the range, u32 │ payload

The index is derived data. One that is missing, corrupt, of another version or of another snapshot is ignored.
"""

import contextlib
from collections.abc import Callable, Iterator
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from casty.base.disk import naming_file
from casty.raft.types import Snapshot
from casty.storage import snapshots
from casty.storage.directory import PIECE_BYTES, Directory
from casty.storage.records import ALIGNMENT_BYTES
from casty.storage.refusals import UnsupportedFormatError

INDEX_VERSION: Final = 1
"""The version of the index format, including the payload."""

_CHECKSUM_BYTES: Final = 4
_ENVELOPE: Final = Struct(">IQQI")


class IndexFile(NamedTuple):
    """The contents of an index file. The first three fields describe the range of data that it covers."""

    offset: int
    size: int
    checksum: int
    payload: bytes

    def encode(self) -> bytes:
        body = _ENVELOPE.pack(INDEX_VERSION, self.offset, self.size, self.checksum) + self.payload
        return crc32(body).to_bytes(_CHECKSUM_BYTES) + body

    @classmethod
    def decode(cls, data: bytes) -> IndexFile:
        """Decode an index file, or raise ValueError if it is corrupt or has another version."""
        body = memoryview(data)[_CHECKSUM_BYTES:]
        if len(body) < _ENVELOPE.size or crc32(body) != int.from_bytes(data[:_CHECKSUM_BYTES]):
            raise ValueError("the index does not match its checksum")
        version, offset, size, checksum = _ENVELOPE.unpack_from(body)
        if version != INDEX_VERSION:
            raise ValueError(f"the index has version {version}; expected {INDEX_VERSION}")
        return cls(offset, size, checksum, bytes(body[_ENVELOPE.size :]))


class OpenSnapshot:
    """An open snapshot file. Its methods are thread-safe, block, and may raise OSError."""

    def __init__(
        self, directory: Directory, snapshot: Snapshot, on_close: Callable[[OpenSnapshot], None]
    ) -> None:
        self.snapshot = snapshot
        self.name = snapshots.name_of(snapshot)
        self.path = directory.path / self.name
        self._directory = directory
        self._on_close = on_close
        self._data_offset = snapshots.data_offset(directory.read(self.name, 0, ALIGNMENT_BYTES))
        self._fd = directory.disk.open_for_reading(self.path)
        self._unclosed = [self._fd]
        """Popping from a list is atomic, so only one of two racing threads closes the descriptor."""

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes of the snapshot's data. Raise ValueError if the file is closed."""
        self._require_open()
        try:
            with naming_file(self.path):
                return self._directory.disk.read_at(self._fd, self._data_offset + offset, size)
        finally:
            self._require_open()  # otherwise the descriptor may have been reused for another file

    def _require_open(self) -> None:
        if not self._unclosed:
            raise ValueError(f"{self.path} was read after it was closed")

    def verified_chunks(self, offset: int, size: int) -> Iterator[bytes]:
        """Yield a range of the data. After the last chunk, raise ValueError if the snapshot is corrupt."""
        checksum = 0
        for chunk in self._chunks(offset, offset + size):
            checksum = crc32(chunk, checksum)
            yield chunk
        self.verify_around(offset, size, checksum)

    def verify_around(self, offset: int, size: int, checksum: int) -> None:
        """Verify the data without reading one range, whose CRC-32 is given. Raise ValueError on a mismatch."""
        total = 0
        for chunk in self._chunks(0, offset):
            total = crc32(chunk, total)
        total = snapshots.combined_checksum(total, checksum, size)
        for chunk in self._chunks(offset + size, self.snapshot.size):
            total = crc32(chunk, total)
        if total != self.snapshot.checksum:
            raise ValueError(f"the data has checksum {total:08x}; expected {self.snapshot.checksum:08x}")

    def _chunks(self, start: int, end: int) -> Iterator[bytes]:
        for offset in range(start, end, PIECE_BYTES):
            yield self.read(offset, min(PIECE_BYTES, end - offset))

    def read_index(self) -> IndexFile | None:
        """Return the index, provided that it is intact and so is every byte that it does not cover."""
        directory = self._directory
        with contextlib.suppress(OSError, ValueError, UnsupportedFormatError):
            index = IndexFile.decode(directory.read(self.name + snapshots.INDEX_SUFFIX))
            described, start = snapshots.parse_header(directory.read(self.name, 0, PIECE_BYTES))
            if described == self.snapshot and directory.disk.size(self.path) == start + described.size:
                self.verify_around(index.offset, index.size, index.checksum)
                return index
        return None

    def close(self) -> None:
        """Close the file. This is slow if it frees a large removed file. Idempotent."""
        try:
            fd = self._unclosed.pop()
        except IndexError:
            return
        with contextlib.suppress(OSError):  # nothing was written, so nothing can be lost
            self._directory.disk.close(fd)
        self._on_close(self)
