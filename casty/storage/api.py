"""`Storage`: the interface of durable storage for one Raft server: hard state, log and snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from casty.raft.log import UNLIMITED
from casty.raft.types import Entry, Index, Recovered, Snapshot, Write


class Storage(Protocol):
    """All methods block. Call them from one thread at a time, except `save_snapshot`, `read_entries` and
    `read_chunk`.

    An error of a write or an fsync is final: `write` raises `StorageError`, and so does every later call. A
    failed fsync is never retried, because the kernel may have dropped the pages that it could not write.
    """

    @property
    def revision(self) -> int:
        """A durable number that rises with each `write` and each `load`.

        A directory whose revision is not higher than one that was announced before is an older copy. Any thread
        may read this.
        """
        ...

    def load(self, log_bytes_max: int = UNLIMITED) -> Recovered:
        """The stored state, verified and synced again. Call it once, before all other methods.

        It contains the newest entries that take about `log_bytes_max` on the wire, and a summary of the others.

        Raises `UnusableStorageError` if the directory cannot be used; then nothing was changed, and the
        operator must act. Raises `StorageError` if the disk fails.
        """
        ...

    def write(self, writes: Sequence[Write]) -> None:
        """Makes all `writes` durable, in order, with one fsync. On return they survive a power cut.

        After a crash before the return, none of them, the first few or all are there. The data of a snapshot
        was saved before with `save_snapshot`, or has come in `Write.chunks`. Raises ValueError if a write does
        not fit: its entries would leave a gap, or its snapshot is not newer or has no data. It then changes
        nothing, except that it may have taken chunks. Raises `StorageError` if the disk fails.
        """
        ...

    def read_entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Entries of the log from `first` on: at least one, until they take `bytes_max` on the wire, or more.

        Returns none if the log does not have the first one, or no longer. Other threads may call this while
        `write` runs. Raises StorageError if the entries are damaged or cannot be read, and after `close`.
        """
        ...

    def save_snapshot(
        self,
        snapshot: Snapshot,
        chunks: Iterable[bytes],
        first: Callable[[], bytes | None] | None = None,
    ) -> Snapshot:
        """Makes the data of a snapshot durable, and returns the snapshot with its size and checksum.

        `first` is called after the last chunk. If it returns bytes, they replace the first chunk, which has the
        same length. The log does not refer to the snapshot before the `write` that contains it.

        Another thread may call this while `write` runs, so that a large snapshot delays no commit. Raises
        OSError if the disk does not accept the data, and any error of `chunks`: the partial file is removed and
        the store continues, because nothing depends on the snapshot yet. Raises StorageError if the store has
        stopped.
        """
        ...

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """A part of the data of the latest snapshot, or of one that the latest `write` of a snapshot has kept.

        Any thread may call this. Raises OSError if the data cannot be read.
        """
        ...

    def close(self) -> None:
        """Closes files and releases locks. A `write` that has not returned may be lost."""
        ...
