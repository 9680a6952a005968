"""`LogReader` reads what is only on the disk: old entries for followers that are far behind, and for the state
machine."""

from __future__ import annotations

from typing import Protocol

from casty.cluster.node import Node
from casty.errors import StorageError
from casty.raft.events import EntriesLoaded, Event, LoadEntries
from casty.raft.node import Raft
from casty.raft.types import Entry, Index
from casty.runtime.threads import run_in_thread
from casty.storage.api import Store
from casty.storage.memory import MemoryStore


class Host(Protocol):
    """What `LogReader` needs of `RaftHost`."""

    store: Store | None
    raft: Raft | None

    def post(self, event: Event) -> None: ...


class LogReader:
    """Reads from the store of a `RaftHost`, while the store writes."""

    def __init__(self, host: Host, node: Node) -> None:
        self._host = host
        self._node = node

    def load(self, load: LoadEntries) -> None:
        """Gives the core what it asks for.

        If that cannot be read, Raft ends here, as after a failed write, and another member can lead.
        """
        self._node.own(self._load(load))

    async def _load(self, load: LoadEntries) -> None:
        try:
            entries = await self.entries(load.first, load.bytes_max)
        except StorageError as error:
            if self._host.raft is not None:
                self._node.failure.happen(error)
        else:
            self._host.post(EntriesLoaded(load.first, entries))

    async def entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """See `Store.read_entries`. A disk is read in a thread of its own."""
        store = self._host.store
        if store is None:
            raise StorageError("the store is closed")
        if isinstance(store, MemoryStore):  # only one thread may use it
            return store.read_entries(first, bytes_max)
        return await run_in_thread(store.read_entries, first, bytes_max)
