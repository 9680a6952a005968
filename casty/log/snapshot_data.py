"""The data of a snapshot: the states of all state machines, behind a header (spec REQUEST-5).

It is written and read in chunks, in other threads than that of the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from casty.base.exceptions import safe_exception, text_of
from casty.log.requests import HEADER_START, MARK, header_of, read_header
from casty.raft.types import Millis
from casty.values.packing import array_of_packed, pack

type Chunks = bytes | bytearray | Iterator[bytes]
type State = Chunks | Callable[[], Chunks]
"""The state as bytes, or as an iterator of chunks that another thread reads, or a function that returns one of
them there."""

type Read = Callable[[int, int], bytes]
"""Reads data from an offset on, of a size. Blocks."""

CHUNK_BYTES: Final = 1 << 20
"""How much of a large state is read at once."""


class SnapshotData:
    """The states of all machines between two commands. Another thread iterates over the chunks, once."""

    def __init__(self, time: Millis, sessions: object, states: Mapping[str, State]) -> None:
        self.size = 0
        """Of the chunks so far, in bytes."""
        self._time = time
        self._sessions = sessions
        self._states = states
        self._sizes: dict[str, int] = {}
        self._divided: set[str] = set()
        """The machines whose states come in chunks, so that their sizes are known last."""

    def __iter__(self) -> Iterator[bytes]:
        """Raises what the machines raise, as an exception that a future may hold."""
        try:
            for chunk in self._chunks({name: _made(state) for name, state in self._states.items()}):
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
        return self._header() if self._divided else None

    def whole(self) -> bytes:
        """All data at once."""
        chunks = list(self)
        return b"".join([self.first() or chunks[0], *chunks[1:]]) if chunks else b""

    def _chunks(self, states: Mapping[str, bytes | Iterator[bytes]]) -> Iterator[bytes]:
        self._divided = {name for name, state in states.items() if not isinstance(state, bytes)}
        self._sizes = {name: len(state) if isinstance(state, bytes) else 0 for name, state in states.items()}
        alone = states.get("") if len(states) == 1 and not self._time and self._sessions is None else None
        if not isinstance(alone, bytes) or alone[:1] == bytes([MARK]):
            yield self._header()
        for name, state in states.items():
            if isinstance(state, bytes):
                yield state
                continue
            for chunk in _merged(state):
                self._sizes[name] += len(chunk)
                yield chunk

    def _header(self) -> bytes:
        """The header. Its length does not depend on sizes that are known last."""
        states = [array_of_packed([pack(name), self._packed_size(name)]) for name in self._sizes]
        return header_of(array_of_packed([pack(self._time), pack(self._sessions), array_of_packed(states)]))

    def _packed_size(self, name: str) -> bytes:
        size = self._sizes[name]
        return b"\xcf" + size.to_bytes(8) if name in self._divided else pack(size)


def _made(state: State) -> bytes | Iterator[bytes]:
    made = state() if callable(state) else state
    return made if isinstance(made, Iterator) else as_bytes(made)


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


class Contents(NamedTuple):
    """The header of a snapshot's data."""

    time: Millis
    sessions: object
    """The dumped table; None if no session was open."""
    states: dict[str, tuple[int, int]]
    """Offset and size of each machine's state."""


def read_contents(read: Read, total: int) -> Contents:
    """Reads the header of `total` bytes of data. Raises ValueError if it is invalid."""
    head = read(0, HEADER_START)
    if head[:1] == bytes([MARK]):
        head = read(0, HEADER_START + int.from_bytes(head[1:]))
    header, offset = read_header(head)
    if header is None:
        return Contents(Millis(0), None, {"": (0, total)})
    states: dict[str, tuple[int, int]] = {}
    try:
        time, sessions, sizes = header
        for name, size in sizes:
            states[str(name)] = offset, int(size)
            offset += int(size)
        if offset != total or any(size < 0 for _, size in states.values()):
            msg = f"its states take {offset:,} bytes of {total:,}"
            raise ValueError(msg)
        return Contents(Millis(int(time)), sessions, states)
    except (TypeError, ValueError) as error:
        msg = f"the header of the snapshot is invalid: {error}"
        raise ValueError(msg) from None


def read_chunks(read: Read, offset: int, size: int) -> Iterator[bytes]:
    """A part of the data in chunks."""
    end = offset + size
    while offset < end:
        chunk = read(offset, min(CHUNK_BYTES, end - offset))
        yield chunk
        offset += len(chunk)
