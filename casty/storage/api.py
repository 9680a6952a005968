"""The storage interface for a Raft server's hard state, log and snapshot."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from casty.raft.log import UNLIMITED
from casty.raft.types import Entry, Index, Recovered, Snapshot, Write


class Storage(Protocol):
    """Durable storage for one Raft server.

    All methods block. Only `save_snapshot`, `read_entries` and `read_chunk` may run concurrently with others.

    A failed write or fsync is fatal: `write` and all later calls raise `StorageError`. A failed fsync is never
    retried, because the kernel may already have dropped the dirty pages.
    """

    @property
    def revision(self) -> int:
        """The storage revision: a durable counter that increases with every `write` and `load`.

        If a node restarts with a revision no higher than one it has already announced, its data directory
        is an outdated copy. This property is safe to read from any thread.
        """
        ...

    def load(self, log_bytes_max: int = UNLIMITED) -> Recovered:
        """Verify, sync and return the stored state. Call this once, before any other method.

        The result has roughly the last `log_bytes_max` bytes of entries, and a summary of the older ones.

        Raises:
            UnusableStorageError: The directory needs an operator's attention. It was not modified.
            StorageError: The disk failed.
        """
        ...

    def write(self, writes: Sequence[Write]) -> None:
        """Apply `writes` in order and make them durable with a single fsync.

        A crash during the call preserves some prefix of the writes. A snapshot's data must already have been
        saved with `save_snapshot`, or have arrived in `Write.chunks`.

        Raises:
            ValueError: A write would leave a gap in the log, or its snapshot is outdated or has no data.
                Nothing has changed, except that snapshot chunks may have been consumed.
            StorageError: The disk failed.
        """
        ...

    def read_entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Read log entries starting at index `first`, until their encoded size reaches `bytes_max`.

        Return an empty tuple if `first` is not in the log. May run concurrently with `write`.

        Raises:
            StorageError: The entries are corrupt or unreadable, or the storage is closed.
        """
        ...

    def save_snapshot(
        self,
        snapshot: Snapshot,
        chunks: Iterable[bytes],
        first: Callable[[], bytes | None] | None = None,
    ) -> Snapshot:
        """Durably save a snapshot's data, and return the snapshot with its size and checksum filled in.

        The `first` callback runs after the last chunk is written, and may return a replacement of the same
        length for the first chunk. The snapshot takes effect only when a later `write` refers to it.

        May run concurrently with `write`, so that a large snapshot does not delay commits.

        Raises:
            OSError: The data could not be written. As with an exception from `chunks`, the partial file is
                removed and the storage remains usable.
            StorageError: The storage has stopped. `close` abandons the snapshot at its next chunk.
        """
        ...

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """Read part of the latest snapshot, or of an older one retained through `Write.kept`.

        Safe to call from any thread. Raise OSError if the data cannot be read.
        """
        ...

    def close(self) -> None:
        """Close files and release locks. A `write` that is still in progress may be lost."""
        ...
