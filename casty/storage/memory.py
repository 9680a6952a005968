"""`MemoryStorage`: the store of a node without a directory. Simulations can make it crash (spec STORE-15)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import Random
from zlib import crc32

from casty.errors import StorageError
from casty.raft.log import UNLIMITED, size_of
from casty.raft.types import Entry, Index, Recovered, Snapshot, SnapshotChunk, StoreId, Write
from casty.storage.replayed_state import NO_CHANGE, Change, Metadata, ReplayedState, change_of


class MemoryStorage:
    """A `Storage` in memory. It can lose the data that a real disk may lose.

    `write` calls `stage` and `sync`. Between the two, a simulation can call `crash` (a power cut), which may
    lose the staged writes. If only the process ends, the next `load` finds them and makes them durable.
    """

    def __init__(self, random: Random) -> None:
        """Draws store ids and boot ids from `random`."""
        self._random = random
        self._store_id = StoreId(b"")
        self._sync_fails = False
        self._stopped: StorageError | None = None
        self._begin()

    def load(self, log_bytes_max: int = UNLIMITED) -> Recovered:
        """See `Storage.load`. Call it first, and again after each crash, loss, failure or close."""
        self._stopped = None
        self._received.clear()
        self._apply(len(self._staged))
        durable = self._durable
        self._saved.clear()
        self._keep_data([durable.snapshot])
        if durable.is_fresh:
            self._store_id = StoreId(self._random.randbytes(16))  # spec FORM-14
        durable.apply(Change(None, None, None, (), boot_id=self._random.randbytes(16)))
        durable.revision += 1
        metadata = self._metadata = durable.copy()
        replayed = ReplayedState(Metadata(last_index=metadata.base.index), log_bytes_max)
        replayed.apply(Change(None, None, metadata.first_index, self._entries))
        sums = metadata.snapshot, replayed.log.in_memory, metadata.kept_from, metadata.peers, metadata.boots
        return Recovered(self._store_id, metadata.hard_state, *sums, replayed.older)

    @property
    def revision(self) -> int:
        """See `Storage.revision`."""
        return self._durable.revision

    def write(self, writes: Sequence[Write]) -> None:
        """See `Storage.write`."""
        self.stage(writes)
        self.sync()

    def stage(self, writes: Sequence[Write]) -> None:
        """Passes the writes to the disk. They are not durable yet."""
        self._require_running()
        metadata = self._metadata.copy()
        for write in writes:
            for chunk in write.chunks:
                self._receive(chunk)
                if chunk.completes(write.snapshot):  # the next chunk may be of another snapshot
                    self._save(chunk.snapshot, bytes(self._received))
            if write.snapshot is not None:
                self._require_saved(write.snapshot)
            metadata.apply(change_of(write))
        self._metadata = metadata
        self._staged += writes

    def sync(self) -> None:
        """Makes all staged writes durable. Raises StorageError after `fail_next_sync`."""
        self._require_running()
        if self._sync_fails:
            self._sync_fails = False
            raise self._stop("the sync failed, because a test called fail_next_sync")
        self._apply(len(self._staged))

    def read_entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """See `Storage.read_entries`."""
        self._require_running()
        start = stop = first - self._durable.first_index
        size = 0
        while start >= 0 and stop < len(self._entries) and size < bytes_max:
            size += size_of(self._entries[stop])
            stop += 1
        return tuple(self._entries[start:stop]) if start >= 0 else ()

    def save_snapshot(
        self,
        snapshot: Snapshot,
        chunks: Iterable[bytes],
        first: Callable[[], bytes | None] | None = None,
    ) -> Snapshot:
        """See `Storage.save_snapshot`."""
        self._require_running()
        parts = list(chunks)
        if first is not None and (data := first()) is not None:
            parts[0] = data
        return self._save(snapshot, b"".join(parts))

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """See `Storage.read_chunk`."""
        if snapshot not in self._data:
            raise FileNotFoundError(f"the snapshot up to entry {snapshot.last_included_index} was removed")
        return self._data[snapshot][offset : offset + size]

    def close(self) -> None:
        """See `Storage.close`. The next `load` finds the staged writes."""
        self._stop("the store is closed")

    def crash(self, kept: int = 0) -> None:
        """Cuts the power. Of the writes that were staged but not synced, only the first `kept` are left."""
        self._apply(kept)
        self._staged.clear()
        self._stop("the power was cut")

    def lose(self) -> None:
        """Loses all data. The next `load` creates a new store with another id."""
        self._begin()
        self._stop("the disk was lost")

    def fail_next_sync(self) -> None:
        """Makes the next `sync` raise. `crash` or `load` then decides whether the staged writes are lost."""
        self._sync_fails = True

    def _begin(self) -> None:
        self._durable = Metadata()
        self._entries: list[Entry] = []
        """The durable log."""
        self._metadata = Metadata()
        """The state with the staged writes."""
        self._staged: list[Write] = []
        self._data: dict[Snapshot, bytes] = {}
        self._saved: set[Snapshot] = set()
        """Those that no write refers to yet."""
        self._received: bytearray = bytearray()
        """The part of a snapshot that has come in the chunks of writes."""

    def _receive(self, chunk: SnapshotChunk) -> None:
        if chunk.offset == 0:
            self._received.clear()
        if chunk.offset != len(self._received):
            raise ValueError(f"a chunk at offset {chunk.offset}; expected {len(self._received)}")
        self._received += chunk.data

    def _save(self, snapshot: Snapshot, data: bytes) -> Snapshot:
        saved = snapshot._replace(size=len(data), checksum=crc32(data))
        self._data[saved] = data
        self._saved.add(saved)
        return saved

    def _require_saved(self, snapshot: Snapshot) -> None:
        """A write refers to the snapshot, which makes older ones needless."""
        if snapshot not in self._data:
            raise ValueError(f"the data of {snapshot} was not saved")
        end = snapshot.last_included_index  # another one may replace it, if it is damaged
        self._saved = {each for each in self._saved if each.last_included_index >= end} - {snapshot}

    def _keep_data(self, needed: Sequence[Snapshot | None]) -> None:
        """Removes the data of all snapshots but these, and those that no write refers to yet."""
        for snapshot in self._data.keys() - self._saved - {*needed}:
            del self._data[snapshot]

    def _apply(self, count: int) -> None:
        for number, write in enumerate(self._staged[:count], 1):
            change = change_of(write)
            if change == NO_CHANGE and write.chunks:
                continue
            first_index = self._durable.first_index
            self._durable.apply(change)
            self._durable.revision += 1
            del self._entries[: self._durable.first_index - first_index]
            if write.first_index is not None:
                self._entries[write.first_index - self._durable.first_index :] = write.entries
            if write.snapshot is not None:
                later = (each.snapshot for each in self._staged[number:])
                self._keep_data([write.snapshot, *write.kept, *later])
        del self._staged[:count]

    def _require_running(self) -> None:
        if self._stopped is not None:
            raise StorageError(f"nothing was done; the store has stopped: {self._stopped}") from self._stopped

    def _stop(self, why: str) -> StorageError:
        stopped = StorageError(why)
        self._stopped = stopped
        return stopped
