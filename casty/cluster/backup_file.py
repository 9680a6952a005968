"""Opens a backup file or an archive as a paged store, to inspect data larger than memory offline."""

import os
import tempfile
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple, NoReturn, Protocol

from casty.archive import chains, coverage, stamps
from casty.archive.bucket import Bucket
from casty.archive.restore import Position, Replay
from casty.archive.stamps import LogStamp
from casty.base import native
from casty.base.sorted_map import OrderedMap, SortedMap
from casty.base.text import in_units
from casty.errors import UnusableStorageError
from casty.raft.types import Millis, Snapshot
from casty.raft_host.apply.snapshot_format import Extent, has_sessions, read_chunks, read_supported_contents
from casty.raft_host.entries import is_batch
from casty.replicated.store.blocks import BlockIndex
from casty.replicated.store.paged_map import PagedMap, blocks_of
from casty.replicated.store.sorted_file import SortedFile, Source
from casty.replicated.store.state_machine import Store, head_of
from casty.storage import snapshots
from casty.storage.formats import HEAD_BYTES

CHANGES_BYTES_MAX = 64 << 20
"""The memory that the changes in an archive's log may use before they are merged into a temporary file."""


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
    stamp: LogStamp
    """The time and the version of the apply callback's last command."""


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
    stamp = LogStamp()
    if callback is not None and has_sessions(read(0, HEAD_BYTES)):
        stamp = stamps.saved_stamp(read(callback.offset, stamps.SAVED_BYTES))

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
        return BackupFile(snapshot, SortedMap(), time, callback, stamp)
    source = Source(read=lambda offset, size: read(store.offset + offset, size), fail=fail, close=lambda: None)
    return BackupFile(snapshot, PagedMap.of(SortedFile(index, source).for_scan()), time, callback, stamp)


def is_archive(source: str, target: coverage.Target) -> bool:
    """Return whether a path or URL names an archive rather than a backup file.

    Raises ValueError if it is a file, but `target` selects something that only an archive has, or if it is
    one of an archive's chains or their files.
    """
    chains.refuse_inside_of_archive(source)
    path = os.path.expanduser(source)
    if "://" in source or os.path.isdir(path):
        return True
    if target == coverage.Target():
        return False
    if os.path.exists(path):
        raise ValueError(f"{source} is a file; a time, an index, a chain or entries to skip need an archive")
    return True  # reading it will report the missing directory


@contextmanager
def open_archive(
    bucket: Bucket,
    target: coverage.Target,
    scratch: Path | None = None,
    on_progress: coverage.OnProgress = coverage.ignore_progress,
) -> Generator[tuple[BackupFile, Position]]:
    """Rebuild the store from an archive up to `target`, and yield it with the position that was reached.

    Unlike a restore, this does not pause the actors. The store is kept in anonymous files in the directory
    `scratch`, by default the temporary directory, and needs up to twice its size there. Commands for the apply
    callback are ignored.

    Raises OSError as `restore` does, and ValueError if the checksums match but the content is invalid.
    """
    replay = Replay.of(bucket, target, on_progress)
    base = replay.base
    store = Store()
    try:
        with tempfile.TemporaryFile(dir=scratch) as file:
            file.writelines(replay.backup())
            file.flush()
            offset, size = base.contents.store
            chunks = read_chunks(lambda at, count: native.read_at(file.fileno(), count, at), offset, size)
            index = BlockIndex.scan(_with_progress(chunks, size, on_progress))
            store.replace(_open_paged_map(file, offset, index), base.revision, base.time)
        for entries in replay.log():
            for entry in filter(is_batch, entries):
                store.apply(entry.data)
                if store.data.size > CHANGES_BYTES_MAX:
                    store.move(_merge_to_file(store, scratch, on_progress))
        snapshot = base.snapshot._replace(last_included_index=replay.index)
        backup = BackupFile(snapshot, store.data.uncached(), store.time, base.contents.callback, replay.stamp)
        yield backup, replay.position
    finally:
        store.data.release()


def _with_progress(chunks: Iterable[bytes], total: int, on_progress: coverage.OnProgress) -> Iterator[bytes]:
    done = 0
    for chunk in chunks:
        yield chunk
        done += len(chunk)
        on_progress(f"indexing: {in_units(done)} of {in_units(total)}", done, total)


def _merge_to_file(store: Store, scratch: Path | None, on_progress: coverage.OnProgress) -> OrderedMap:
    """Write a store's contents to a new temporary file, and return a map that reads from it."""
    index = BlockIndex(store.head())
    with tempfile.TemporaryFile(dir=scratch) as file:
        file.write(index.head)
        for block in blocks_of(store.data):
            file.write(block.data)
            index.add(block)
            on_progress(f"merging the log into the backup: {in_units(index.offsets[-1])}")
        file.flush()
        return _open_paged_map(file, 0, index)


def _open_paged_map(file: IO[bytes], start: int, index: BlockIndex) -> OrderedMap:
    """Return a map of the store at offset `start` in a file, which stays open until the map is released."""
    if not index.first_keys:
        return SortedMap()

    def fail(what: str) -> NoReturn:
        raise UnusableStorageError(f"the temporary copy of the archive: {what}")

    fd = os.dup(file.fileno())
    source = Source(lambda offset, size: native.read_at(fd, size, start + offset), fail, partial(os.close, fd))
    return PagedMap.of(SortedFile(index, source))
