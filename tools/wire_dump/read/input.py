"""A sequential byte stream with transparent decompression."""

import bz2
import gzip
import io
import lzma
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol, cast

from wire_dump.read.pipe import Pipe, Tick

CHUNK_BYTES = 1 << 20
PEEK_BYTES = 4096


class Readable(Protocol):
    """The methods of a binary file that `Input` needs."""

    def read(self, size: int, /) -> bytes: ...

    def close(self) -> None: ...


_DAMAGED: Final = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)


class Input:
    """A buffered byte stream with lookahead, which holds only one chunk plus the requested bytes in memory."""

    def __init__(self, file: Readable) -> None:
        self._file = file
        self.pipe = file if isinstance(file, Pipe) else None
        """The pipe that is read directly, or None for any other input."""
        self._buffer = b""
        self._at = 0
        self._start = 0
        self._ended = False
        self.failure = ""
        """The decompression error that cut the input short, or an empty string."""

    @property
    def offset(self) -> int:
        """The number of bytes consumed so far."""
        return self._start + self._at

    def read(self, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the input."""
        end = self._at + size
        if end <= len(self._buffer):
            part = self._buffer[self._at : end]
            self._at = end
            return part
        self._fill(size)
        part = self._buffer[self._at : self._at + size]
        self._at += len(part)
        return part

    def wait_for(self, size: int) -> Iterator[Tick]:
        """Yield ticks until `read(size)` would not block. Only a pipe yields any."""
        while self.pipe and not self._ended and (buffered := len(self._buffer) - self._at) < size:
            if self.pipe.wait():
                self._fill(buffered + 1)
            else:
                yield Tick()

    def read_available(self) -> bytes:
        """Read whatever is available, waiting for at least one byte. Return no bytes at the end of
        the input.
        """
        self._fill(1)
        part = self._buffer[self._at :]
        self._at = len(self._buffer)
        return part

    def peek(self, size: int) -> bytes:
        """Return up to `size` bytes without consuming them."""
        self._fill(size)
        return self._buffer[self._at : self._at + size]

    def line(self, limit: int = sys.maxsize) -> bytes:
        """Read up to and including the next newline, but at most `limit` bytes."""
        parts: list[bytes] = []
        while limit and self.peek(1):
            size = min(len(self._buffer) - self._at, limit)
            found = self._buffer.find(b"\n", self._at, self._at + size)
            parts.append(self.read(size if found < 0 else found + 1 - self._at))
            if found >= 0:
                break
            limit -= size
        return b"".join(parts)

    def skip(self, size: int) -> int:
        """Discard up to `size` bytes without buffering them all, and return the number discarded."""
        left = size
        while left and (part := self.read(min(left, CHUNK_BYTES))):
            left -= len(part)
        return size - left

    def _fill(self, size: int) -> None:
        parts: list[bytes] = []
        buffered = len(self._buffer) - self._at
        while buffered < size and not self._ended:
            try:
                part = self._file.read(CHUNK_BYTES)
            except _DAMAGED as error:
                part = b""
                self.failure = str(error)
            self._ended = not part
            parts.append(part)
            buffered += len(part)
        if parts:
            self._start += self._at
            self._buffer = b"".join((self._buffer[self._at :], *parts))
            self._at = 0

    def close(self) -> None:
        self._file.close()


COMPRESSED: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"BZh": "bzip2", b"\xfd7zXZ": "xz"}


def compression_of(start: bytes) -> str | None:
    """Return the name of the compression format whose magic number begins `start`, or None."""
    return next((name for magic, name in COMPRESSED.items() if start.startswith(magic)), None)


def decompress(data: Input, compression: str) -> Input | None:
    """Wrap an input in a decompressor, or return None if the compression format is not supported."""
    opened = _OPEN.get(compression)
    return None if opened is None else Input(_Decompressed(opened(io.BufferedReader(_Raw(data)))))


class _Raw(io.RawIOBase):
    """An adapter that lets the standard library's decompressors read from an `Input`."""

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


class _Decompressed:
    """A wrapper for a decompressor whose `read` returns available data instead of waiting for a full chunk."""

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
