"""The data of a snapshot: the state of the store, and that of the apply callback (spec REQUEST-5).

    the callback's state                                              if the store has got no batch
    0xc1 │ size of the store's state, u64 │ 0 or 1 │ the store's state │ the callback's state, after a 1

It is written and read in chunks, in other threads than that of the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from casty.base.exceptions import safe_exception, text_of
from casty.log.entries import MARK

type Chunks = bytes | bytearray | Iterator[bytes]
type State = Chunks | Callable[[], Chunks]
"""The state as bytes, or as an iterator of chunks that another thread reads, or a function that returns one of
them there."""

type Read = Callable[[int, int], bytes]
"""Reads data from an offset on, of a size. Blocks."""

CHUNK_BYTES: Final = 1 << 20
"""How much of a large state is in memory at once. Smaller chunks would cost more writes to the disk."""

_HEADER_BYTES: Final = 10


class SnapshotData:
    """Both states after one entry; None for one that is left out. Another thread iterates over it, once."""

    def __init__(self, store: Iterator[bytes] | None, callback: State | None) -> None:
        self.size = 0
        """Of the chunks so far, in bytes."""
        self._store = store
        self._callback = callback
        self._store_size = 0

    def __iter__(self) -> Iterator[bytes]:
        """Raises what the snapshot callback raises, as an exception that a future may hold."""
        try:
            for chunk in self._chunks(_chunks_of(self._callback)):
                self.size += len(chunk)
                yield chunk
        except GeneratorExit:
            raise
        except BaseException as error:
            failure = as_failure(safe_exception(error))
        else:
            return
        raise failure

    def first(self) -> bytes | None:
        """What replaces the first chunk, after the last one; None if it is right."""
        return self._header() if self._store_size else None

    def whole(self) -> bytes:
        """All data at once."""
        head, *rest = self
        return b"".join([self.first() or head, *rest])

    def _chunks(self, callback: Iterator[bytes]) -> Iterator[bytes]:
        head = next(callback)
        if self._store is not None or self._callback is None or head[:1] == MARK:
            yield self._header()
        for chunk in _merged(self._store) if self._store is not None else ():
            self._store_size += len(chunk)
            yield chunk
        yield head
        yield from callback

    def _header(self) -> bytes:
        return MARK + self._store_size.to_bytes(8) + bytes([self._callback is not None])


def _chunks_of(state: State | None) -> Iterator[bytes]:
    """At least one chunk. The first is empty only if the state is."""
    if state is None:
        return iter([b""])
    made = state() if callable(state) else state
    return _merged(made) if isinstance(made, Iterator) else iter([as_bytes(made)])


def _merged(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """The same data, without small chunks: each is a write to the disk."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += as_bytes(chunk)
        if len(buffer) >= CHUNK_BYTES:
            yield bytes(buffer)
            buffer.clear()
    yield bytes(buffer)


def as_bytes(data: object) -> bytes:
    """The bytes that a snapshot callback has returned. Raises TypeError for anything else."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, bytearray):
        return bytes(data)
    expected = "bytes, an iterator of bytes, or a function that returns one of them"
    msg = f"the snapshot callback must return {expected}, not {type(data).__name__}"
    raise TypeError(msg)


def as_failure(error: BaseException) -> BaseException:
    """The error as an exception that a future may hold. A CancelledError of a callback must not cancel the
    caller, a SystemExit must not end the program a second time, and a future cannot hold a StopIteration."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    is_leak = isinstance(error, asyncio.CancelledError)
    what = "was cancelled from within" if is_leak else f"raised {text_of(error, repr)}"
    failure = RuntimeError(f"the snapshot callback {what}")
    failure.__cause__ = error
    return failure


class Extent(NamedTuple):
    """A part of the data, in bytes."""

    offset: int
    size: int


class Contents(NamedTuple):
    """Where the states are in the data of a snapshot."""

    store: Extent
    callback: Extent | None
    """None if the apply callback had got no command."""


def read_contents(read: Read, total: int) -> Contents:
    """Reads the header of `total` bytes of data. Raises ValueError if it is invalid."""
    header = read(0, _HEADER_BYTES)
    if header[:1] != MARK:
        return Contents(Extent(0, 0), Extent(0, total))
    store = Extent(_HEADER_BYTES, int.from_bytes(header[1:9]))
    end = store.offset + store.size
    if header[9:] == b"\1" and end <= total:
        return Contents(store, Extent(end, total - end))
    if header[9:] == b"\0" and end == total:
        return Contents(store, None)
    expected = f"the size of the store's state in {total:,} bytes of data, and then 0 or 1"
    raise ValueError(f"the header of the snapshot is {header.hex(' ')}; expected c1, {expected}")


def read_chunks(read: Read, offset: int, size: int) -> Iterator[bytes]:
    """A part of the data in chunks."""
    end = offset + size
    while offset < end:
        chunk = read(offset, min(CHUNK_BYTES, end - offset))
        yield chunk
        offset += len(chunk)
