"""Opens a backup file as a paged store, so that a backup larger than memory can be inspected offline."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn, Protocol

from casty.base.sorted_map import OrderedMap, SortedMap
from casty.errors import UnusableStorageError
from casty.log.apply.snapshot_format import Extent, read_chunks, read_supported_contents
from casty.raft.types import Millis, Snapshot
from casty.replicated.store.blocks import BlockIndex
from casty.replicated.store.paged_map import PagedMap
from casty.replicated.store.sorted_file import SortedFile, Source
from casty.replicated.store.state_machine import head_of
from casty.storage import snapshots


class OnProgress(Protocol):
    """Receives the name of the current phase, and how many of its bytes have been processed."""

    def __call__(self, activity: str, done: int, total: int, /) -> None: ...


class BackupFile(NamedTuple):
    """A verified backup. Only an index and a few blocks of its store are held in memory."""

    snapshot: Snapshot
    data: OrderedMap
    """The store. Reading it raises UnusableStorageError if the file has changed since it was opened."""
    time: Millis
    """The time of the store's last write, or 0 if there was none."""
    callback: Extent | None
    """The location of the apply callback's state, if there is one."""


def _ignore_progress(activity: str, done: int, total: int) -> None:
    pass


def open_backup(path: Path, on_progress: OnProgress = _ignore_progress) -> BackupFile:
    """Verify and index a backup file.

    Raises OSError if the file is unreadable, corrupt or in an unsupported format, and ValueError if its
    checksums match but its content is invalid.
    """
    snapshot, _ = snapshots.read_file(path, partial(on_progress, "verifying"))
    read = snapshots.data_reader(path)
    store, callback = read_supported_contents(read, snapshot.size)

    def fail(what: str) -> NoReturn:
        raise UnusableStorageError(f"{path}: {what}; make sure that nothing is changing the file, and retry")

    def chunks() -> Iterator[bytes]:
        done = 0
        for chunk in read_chunks(read, *store):
            if not chunk:
                fail("truncated")
            yield chunk
            done += len(chunk)
            on_progress("indexing", done, store.size)

    index = BlockIndex.scan(chunks())
    _, time = head_of(iter([index.head]))
    if not index.first_keys:
        return BackupFile(snapshot, SortedMap(), time, callback)
    source = Source(read=lambda offset, size: read(store.offset + offset, size), fail=fail, close=lambda: None)
    return BackupFile(snapshot, PagedMap.of(SortedFile(index, source).for_scan()), time, callback)
