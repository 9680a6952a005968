"""A `Applier` without a cluster: tests feed it entries, and check what it did."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
from collections.abc import AsyncIterator
from typing import Any

from casty.base.threads import run_in_thread
from casty.errors import StorageError
from casty.log.applier import Applier
from casty.log.snapshot_data import SnapshotData
from casty.raft.events import Committed, Restored, Stored
from casty.raft.types import ClusterId, Configuration, Entry, EntryKind, Index, Snapshot, Term
from tests.cluster.harness import until
from tests.support.snapshots import DATA, with_data


class Bench:
    """A machine whose commands are pickles, and what it did."""

    def __init__(self, **options: Any) -> None:
        self.saved: list[tuple[int, bytes]] = []
        self.fatal: list[StorageError] = []
        self.may_save = asyncio.Event()
        self.may_save.set()
        self.save_error: Exception | None = None
        self.is_overtaken = False
        """By a snapshot of the leader's, which is on its way to the disk."""
        self.stored: tuple[Entry, ...] = ()
        """The log of the store, from entry 1 on."""
        self.applier = Applier(
            pickle.loads, pickle.dumps, self.read, self.save, self.read_chunk, self.fatal.append, **options
        )

    async def read(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """One entry at a time, as if each took `bytes_max`."""
        return self.stored[first - 1 : first]

    async def save(self, index: Index, data: SnapshotData) -> bool:
        await self.may_save.wait()
        if self.save_error is not None:
            raise self.save_error
        if self.is_overtaken:
            return False
        self.saved.append((index, await run_in_thread(data.whole)))
        return True

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        return DATA[snapshot][offset : offset + size]

    def commit(self, first: int, *commands: Any) -> list[asyncio.Future[bool]]:
        """Commits them from index `first` on; None is a no-op."""
        futures: list[asyncio.Future[bool]] = [asyncio.get_running_loop().create_future() for _ in commands]
        entries = tuple(
            Entry(Term(1), EntryKind.NOOP, b"")
            if command is None
            else Entry(Term(1), EntryKind.COMMAND, pickle.dumps(command))
            for command in commands
        )
        proposals = {Index(first + n): future for n, future in enumerate(futures)}
        self.applier.submit(Committed(Index(first), entries, dict(proposals)))
        return futures

    def follow(self, index: int) -> None:
        """Another node's command, which is its index, is committed. The store has it, too."""
        entry = Entry(Term(1), EntryKind.COMMAND, pickle.dumps(index))
        self.stored += (entry,)
        self.applier.submit(Committed(Index(index), (entry,), {}))

    def store(self, first: int, last: int) -> None:
        """Hands over committed entries that are in the store: the commands are their indexes."""
        self.stored = tuple(
            Entry(Term(1), EntryKind.COMMAND, pickle.dumps(index)) for index in range(1, last + 1)
        )
        self.applier.submit(Stored(Index(first), Index(last)))

    async def applied(self, index: int) -> None:
        """Waits until the machine has come so far."""
        await until(lambda: self.applier.last_applied == index)

    async def ready_for_snapshots(self) -> None:
        """Has both kinds of callback, and one command behind it."""
        self.applier.set_apply_callback(lambda command: None)
        self.applier.set_snapshot_callbacks(bytes, lambda data: None)
        self.commit(1, "a")
        await self.applied(1)

    def restored(self, index: int, data: bytes) -> None:
        configuration = Configuration(ClusterId(bytes(16)), ())
        self.applier.submit(
            Restored(with_data(Snapshot(Index(index), Term(1), configuration.voters, configuration), data))
        )


@contextlib.asynccontextmanager
async def bench(**options: Any) -> AsyncIterator[Bench]:
    """A machine at work."""
    made = Bench(**options)
    working = asyncio.create_task(made.applier.run())
    try:
        yield made
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
