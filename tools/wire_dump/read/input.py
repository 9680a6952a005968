"""A sequential byte stream with transparent decompression."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

CHUNK_BYTES = 1 << 20
PEEK_BYTES = 4096


class Readable(Protocol):
    """The methods of a binary file that `Input` needs."""

    def read(self, size: int, /) -> bytes: ...

    def close(self) -> None: ...


_DAMAGED: Final = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)


class Input:
    """A stream of bytes that can be peeked at. It holds only one chunk and the requested bytes in memory."""

    def __init__(self, file: Readable) -> None:
        self._file = file
        self._buffer = b""
        self._at = 0
        self._start = 0
        self._ended = False
        self.failure = ""
        """The error of the decompression, if it failed. The input then ends at that place."""

    @property
    def offset(self) -> int:
        """How many bytes have been read."""
        return self._start + self._at

    def read(self, size: int) -> bytes:
        """The next `size` bytes; fewer only at the end."""
        end = self._at + size
        if end <= len(self._buffer):
            part = self._buffer[self._at : end]
            self._at = end
            return part
        self._fill(size)
        part = self._buffer[self._at : self._at + size]
        self._at += len(part)
        return part

    def some(self) -> bytes:
        """The bytes that are available now, at least one; empty only at the end."""
        self._fill(1)
        part = self._buffer[self._at :]
        self._at = len(self._buffer)
        return part

    def peek(self, size: int) -> bytes:
        """The next `size` bytes, without reading past them."""
        self._fill(size)
        return self._buffer[self._at : self._at + size]

    def line(self, limit: int) -> bytes:
        """The bytes up to and including the next newline, at most `limit`."""
        while True:
            found = self._buffer.find(b"\n", self._at, self._at + limit)
            if found >= 0:
                return self.read(found + 1 - self._at)
            held = len(self._buffer) - self._at
            if held >= limit or self._ended:
                return self.read(min(held, limit))
            self._fill(min(limit, held + 1))

    def skip(self, size: int) -> int:
        """Skips `size` bytes without holding them in memory. Returns how many there were."""
        left = size
        while left and (part := self.read(min(left, CHUNK_BYTES))):
            left -= len(part)
        return size - left

    def _fill(self, size: int) -> None:
        parts: list[bytes] = []
        held = len(self._buffer) - self._at
        while held < size and not self._ended:
            try:
                part = self._file.read(CHUNK_BYTES)
            except _DAMAGED as error:
                part, self.failure = b"", str(error)
            self._ended = not part
            parts.append(part)
            held += len(part)
        if parts:
            self._start += self._at
            self._buffer = b"".join((self._buffer[self._at :], *parts))
            self._at = 0

    def close(self) -> None:
        """Closes the file."""
        self._file.close()


COMPRESSED: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"BZh": "bzip2", b"\xfd7zXZ": "xz"}


def compression_of(start: bytes) -> str | None:
    """The compression that the first bytes show, or None."""
    return next((name for magic, name in COMPRESSED.items() if start.startswith(magic)), None)


def unpacked(data: Input, compression: str) -> Input | None:
    """The decompressed input, or None if Python's standard library cannot read this compression."""
    opened = _OPEN.get(compression)
    return None if opened is None else Input(_Unpacked(opened(io.BufferedReader(_Raw(data)))))


class _Raw(io.RawIOBase):
    """Presents an `Input` as a file of the standard library."""

    def __init__(self, data: Input) -> None:
        self._data = data

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part = self._data.read(min(len(buffer), CHUNK_BYTES))
        buffer[: len(part)] = part
        return len(part)

    def close(self) -> None:
        self._data.close()
        super().close()


class _Unpacked:
    """Reads decompressed bytes as soon as they are available."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self.read = cast("Callable[[int], bytes]", file.read1)

    def close(self) -> None:
        self._file.close()


_OPEN: Final[dict[str, Callable[[Any], Any]]] = {
    "gzip": lambda raw: gzip.GzipFile(fileobj=raw),
    "bzip2": bz2.BZ2File,
    "xz": lzma.LZMAFile,
}
