"""In-memory storage for nodes without a data directory, with fault injection for tests (spec STORE-15)."""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from zlib import crc32

from casty.errors import StorageError
from casty.raft.log import UNLIMITED, size_of
from casty.raft.types import Entry, Index, Recovered, Snapshot, SnapshotChunk, StoreId, Write
from casty.storage.replayed_state import NO_CHANGE, Change, Metadata, ReplayedState, change_of


class MemoryStorage:
    """An in-memory `Storage` that can simulate the ways in which a real disk loses data.

    `write` is `stage` followed by `sync`. Calling `crash` in between simulates a power failure, which may lose
    the staged writes. After a mere process exit, the next `load` finds them and makes them durable.
    """

    def __init__(self, random: Random) -> None:
        """Create empty storage that draws its storage ids and boot ids from `random`."""
        self._random = random
        self._store_id = StoreId(b"")
        self._sync_fails = False
        self._stopped: StorageError | None = None
        self._begin()

    def load(self, log_bytes_max: int = UNLIMITED) -> Recovered:
        """Return the stored state. Call this first, and again after each simulated fault or `close`."""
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
        return Recovered(
            self._store_id,
            metadata.hard_state,
            metadata.snapshot,
            replayed.log.in_memory,
            metadata.kept_from,
            metadata.peers,
            metadata.boots,
            replayed.older,
        )

    @property
    def revision(self) -> int:
        return self._durable.revision

    def write(self, writes: Sequence[Write]) -> None:
        self.stage(writes)
        self.sync()

    def stage(self, writes: Sequence[Write]) -> None:
        """Accept writes without making them durable, like a write to the page cache."""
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
        """Make all staged writes durable. Raise StorageError if `fail_next_sync` was called."""
        self._require_running()
        if self._sync_fails:
            self._sync_fails = False
            raise self._stop("the sync failed, because a test called fail_next_sync")
        self._apply(len(self._staged))

    def read_entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        self._require_running()
        start = stop = first - self._durable.first_index
        if start < 0:
            return ()
        size = 0
        while stop < len(self._entries) and size < bytes_max:
            size += size_of(self._entries[stop])
            stop += 1
        return tuple(self._entries[start:stop])

    def save_snapshot(
        self,
        snapshot: Snapshot,
        chunks: Iterable[bytes],
        first: Callable[[], bytes | None] | None = None,
    ) -> Snapshot:
        self._require_running()
        parts = list(chunks)
        if first is not None and (data := first()) is not None:
            parts[0] = data
        return self._save(snapshot, b"".join(parts))

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        if snapshot not in self._data:
            raise FileNotFoundError(f"the snapshot up to entry {snapshot.last_included_index} was removed")
        return self._data[snapshot][offset : offset + size]

    def close(self) -> None:
        """Close the storage. Staged writes survive until the next `load`."""
        self._stop("the storage is closed")

    def crash(self, kept: int = 0) -> None:
        """Simulate a power failure. `kept` is the number of unsynced writes that survive, oldest first."""
        self._apply(kept)
        self._staged.clear()
        self._stop("the power was cut")

    def lose(self) -> None:
        """Simulate losing the disk. The next `load` starts empty, with a new storage id."""
        self._begin()
        self._stop("the disk was lost")

    def fail_next_sync(self) -> None:
        """Make the next `sync` fail. The staged writes survive unless `crash` is called before `load`."""
        self._sync_fails = True

    def _begin(self) -> None:
        self._durable = Metadata()
        self._entries: list[Entry] = []
        """The durable log."""
        self._metadata = Metadata()
        """The current metadata, including the effects of writes that have not been synced yet."""
        self._staged: list[Write] = []
        self._data: dict[Snapshot, bytes] = {}
        self._saved: set[Snapshot] = set()
        """Saved snapshots that no write refers to yet."""
        self._received: bytearray = bytearray()
        """The snapshot data received so far through `Write.chunks`."""

    def _receive(self, chunk: SnapshotChunk) -> None:
        if chunk.offset == 0:
            self._received.clear()
        if chunk.offset != len(self._received):
            raise ValueError(f"received a chunk at offset {chunk.offset}; expected {len(self._received)}")
        self._received += chunk.data

    def _save(self, snapshot: Snapshot, data: bytes) -> Snapshot:
        saved = snapshot._replace(size=len(data), checksum=crc32(data))
        self._data[saved] = data
        self._saved.add(saved)
        return saved

    def _require_saved(self, snapshot: Snapshot) -> None:
        """Raise ValueError unless the snapshot was saved, and release older unreferenced snapshots."""
        if snapshot not in self._data:
            raise ValueError(f"cannot use {snapshot}, because the snapshot data was not saved")
        end = snapshot.last_included_index  # another one may replace it, if it is damaged
        self._saved = {each for each in self._saved if each.last_included_index >= end} - {snapshot}

    def _keep_data(self, needed: Sequence[Snapshot | None]) -> None:
        """Delete the data of unused snapshots.

        The snapshots in `needed` are kept, as are those that were saved but not yet recorded by a `write`.
        """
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
            raise StorageError(
                f"the operation was not performed because the storage has stopped: {self._stopped}"
            ) from self._stopped

    def _stop(self, why: str) -> StorageError:
        stopped = StorageError(why)
        self._stopped = stopped
        return stopped
