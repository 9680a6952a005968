"""`Backlog` holds what is committed and not applied yet, and `AppliedIndex` says how far a state has come.

The store and the apply callback each have both, so a slow callback does not delay the store.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, cast

from casty.base.futures import fail, resolve
from casty.errors import CastyError, CommitUncertainError
from casty.raft.events import Committed, Restored, Stored
from casty.raft.types import Entry, Index, Snapshot

MEMORY_BYTES_MAX = 64 << 20
"""As much as the core keeps of its log. Further entries leave the memory, and are read again later."""

PART_ENTRIES: Final = 512
PART_BYTES: Final = 1 << 20
"""The store applies so much in a few milliseconds. Then other tasks run."""

type Item = Committed | Stored | Restored
"""A `Committed` without entries stands for all entries before its index, none of which has an effect."""

type ReadEntries = Callable[[Index, int], Awaitable[tuple[Entry, ...]]]
"""Like `Storage.read_entries`."""


class Proposal:
    """A command that this node appends. `done` gets None when the command is applied, or else an error."""

    __slots__ = ("_done", "decoded")

    def __init__(self, done: Callable[[CastyError | None], None], decoded: Any = None) -> None:
        self.decoded = decoded
        """The batch as the store needs it. So the leader does not decode it, or hold its bytes twice."""
        self._done: Callable[[CastyError | None], None] | None = done

    def end(self, error: CastyError | None) -> None:
        """Reports the outcome. Only the first one counts."""
        done, self._done = self._done, None
        if done is not None:
            done(error)


def proposal_at(item: Committed, index: int) -> Proposal | None:
    """The proposal of that entry; None if another node has appended it."""
    return cast("Proposal | None", item.proposals.get(Index(index)))


def last_index_of(item: Committed) -> Index:
    return Index(item.first_index + len(item.entries) - 1)


def is_small(item: Committed) -> bool:
    """Whether the item is one part."""
    return len(item.entries) <= PART_ENTRIES and _size_of(item) <= PART_BYTES


class Backlog:
    """The items in the order of the log. The first one stays until it is applied."""

    def __init__(self, read: ReadEntries) -> None:
        self.items: deque[Item] = deque()
        self.bytes = 0
        """The size of the entries that are in memory."""
        self._read = read
        self.awaits_snapshot = False
        """An installed snapshot has replaced entries that were not applied. Later ones must not be."""
        self._wakeup: asyncio.Future[None] | None = None

    @property
    def snapshots(self) -> list[Snapshot]:
        """Those whose data is still needed."""
        return [item.snapshot for item in self.items if isinstance(item, Restored)]

    def add(self, item: Item) -> None:
        if isinstance(item, Committed) and self.bytes > MEMORY_BYTES_MAX and not item.proposals:
            item = Stored(item.first_index, last_index_of(item)) if item.entries else item
        if len(self.items) > 1 and (joined := _joined(self.items[-1], item)):  # the first may be in use
            self.items[-1] = joined
        elif isinstance(item, Committed):
            self.bytes += _size_of(item)
            self.items.extend(_parts(item))
        else:
            self.items.append(item)
        self.wake()

    async def first(self) -> Committed | Restored | None:
        """The first item, with its entries in memory; None if there is none. Raises StorageError."""
        while self.items:
            item = self.items[0]
            if isinstance(item, Restored):
                self.awaits_snapshot = False
                return item
            if self.awaits_snapshot:
                self._drop_first()
            elif isinstance(item, Stored):
                await self._load(item)
            else:
                return item
        return None

    def remove_first(self) -> None:
        """Does nothing after `clear`."""
        if self.items and isinstance(item := self.items.popleft(), Committed):
            self.bytes -= _size_of(item)

    def clear(self) -> None:
        self.items.clear()
        self.wake()

    async def wait(self) -> None:
        """Waits for the next call of `wake`, `add` or `clear`."""
        self._wakeup = asyncio.get_running_loop().create_future()
        await self._wakeup

    def wake(self) -> None:
        if self._wakeup is not None:
            resolve(self._wakeup, None)

    async def _load(self, item: Stored) -> None:
        """Replaces the beginning of the first item by its entries."""
        first, last = item
        entries = (await self._read(first, PART_BYTES))[: last - first + 1]
        if not self.items:
            return
        self.items.popleft()
        if not entries:
            self.awaits_snapshot = True
            return
        if first + len(entries) <= last:
            self.items.appendleft(Stored(Index(first + len(entries)), last))
        loaded = Committed(first, entries, {})
        self.bytes += _size_of(loaded)
        self.items.extendleft(reversed(list(_parts(loaded))))

    def _drop_first(self) -> None:
        if isinstance(item := self.items[0], Committed):
            for index in range(item.first_index, last_index_of(item) + 1):
                if (proposal := proposal_at(item, index)) is not None:
                    proposal.end(CommitUncertainError("only a snapshot contains the outcome of the command"))
        self.remove_first()


def _size_of(item: Committed) -> int:
    return sum([len(entry.data) for entry in item.entries])


def _joined(before: Item, after: Item) -> Item | None:
    """One item for both, if neither has entries in memory. So a backlog on the disk takes no memory."""
    match before, after:
        case Stored(first, _), Stored(_, last):
            return Stored(first, last)
        case Stored(first, _), Committed(entries=()):
            return Stored(first, last_index_of(after))
        case Committed(entries=()), Committed(entries=()):
            return after
        case _:
            return None


def _parts(item: Committed) -> Iterator[Committed]:
    """The same entries in small items, at least one."""
    start = size = 0
    for place, entry in enumerate(item.entries):
        if place - start == PART_ENTRIES or size >= PART_BYTES:
            yield Committed(Index(item.first_index + start), item.entries[start:place], item.proposals)
            start, size = place, 0
        size += len(entry.data)
    yield Committed(Index(item.first_index + start), item.entries[start:], item.proposals)


class AppliedIndex:
    """The last entry that one state has passed, and the callers that wait for a later one."""

    def __init__(self) -> None:
        self.value = Index(0)
        self._waiting: list[tuple[Index, asyncio.Future[None]]] = []
        self._ended: CastyError | None = None

    def advance(self, index: Index) -> None:
        self.value = index
        if self._waiting:
            for wanted, done in self._waiting:
                if wanted <= index:
                    resolve(done, None)
            self._waiting = [(wanted, done) for wanted, done in self._waiting if not done.done()]

    def reached(self, index: Index) -> asyncio.Future[None]:
        """A future that is done when the state has passed that entry, or fails with the error of `end`.

        Each call has its own future, so the caller may cancel it.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._ended is not None:
            fail(done, self._ended)
        elif self.value >= index:
            done.set_result(None)
        else:
            self._waiting.append((index, done))
        return done

    def end(self, error: CastyError) -> None:
        self._ended = self._ended or error
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            fail(done, self._ended)
