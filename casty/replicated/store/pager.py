"""`Pager` lets a large store read from its latest snapshot, so that only later changes need memory.

When the store's memory reaches half of `max_store_size`, the pager requests a snapshot:

1. It copies the map, and from then on notes which keys and ranges change.
2. The snapshot is saved and recorded in the log like any other. Its blocks are indexed as they are written.
3. The index is saved. After a crash before this step, the next start rebuilds it.
4. The store *moves*: the noted changes are applied to a map on the new file, in time slices. The store switches
   to that map in the slice that copies the last key, so the move never changes its contents.

The durable state is always the snapshot that the log refers to, plus the entries after it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NoReturn

from casty.base.logs import logger_of
from casty.base.sorted_map import OrderedMap, SortedMap
from casty.base.threads import run_in_thread
from casty.errors import StorageError, UnusableStorageError
from casty.node.node import Node
from casty.raft.types import Snapshot
from casty.raft_host.apply.snapshot_format import Extent, read_contents, read_supported_contents
from casty.raft_host.host import RaftHost
from casty.replicated.store.blocks import BlockIndex
from casty.replicated.store.memory import changes_limit
from casty.replicated.store.paged_map import PagedMap, blocks_of
from casty.replicated.store.sorted_file import SortedFile, Source, cache_bytes_for
from casty.replicated.store.state_machine import FlushProgress, Store, StoreTooLargeError, Writes, head_of
from casty.storage.files import FileStorage
from casty.storage.open_snapshot import IndexFile, OpenSnapshot

logger = logger_of(__name__)

FLUSH_SHARE = 0.5
"""The fraction of `max_store_size` that triggers a snapshot. The rest is for changes while it is saved."""

REPLAY_BYTES_MAX = 512 << 20
"""Changes of this size trigger a snapshot of a paged store however high its limit is.

A restart looks up every changed key in the file again, which takes about four minutes per GiB. This limits
those lookups but not the length of the log, because overwriting a key takes no more memory. `SnapshotSchedule`
limits the log.
"""

STEP_SECONDS = 0.004
STEP_KEYS = 1024
"""A move yields to the event loop after this much time, or this many keys and ranges."""

STEP_LEAVES: Final = 64
"""The number of leaves of the old map that are freed at a time after a move."""

MOVE_WEIGHT: Final = 0.2
"""The fraction of a snapshot's progress that is assigned to moving the store to the new file.

That step takes long if many keys changed while the snapshot was being written.
"""

RETRY_SECONDS_MIN: Final = 1.0
RETRY_SECONDS_MAX: Final = 30.0
"""The bounds of the exponential backoff after a failed snapshot."""


class _Flush:
    """A snapshot in progress: the state being saved, its index, and what has changed in the store since."""

    def __init__(self, store: Store) -> None:
        self.index = BlockIndex(store.head())
        self.source = store.data
        self.frozen = store.data.copy()
        self.ranges: list[tuple[bytes, bytes]] = []
        self.keys: dict[bytes, None] = {}
        self.moved = 0.0
        """The fraction of the recorded changes that have been copied to the new map."""

    @property
    def backlog(self) -> int:
        return len(self.ranges) + len(self.keys)

    def chunks(self) -> Iterator[bytes]:
        yield self.index.head
        for block in blocks_of(self.frozen):
            self.index.add(block)
            yield block.data

    def copy_change(self, target: OrderedMap) -> None:
        """Apply one noted change to `target`. Ranges go first, because keys get their current values."""
        if self.ranges:
            target.delete(*self.ranges.pop())
        else:
            key, _ = self.keys.popitem()
            target.set(key, self.source.get(key))


def _items_in_memory(data: OrderedMap) -> SortedMap:
    """Return a copy of the part of a map that is in memory."""
    items = data.changes if isinstance(data, PagedMap) else data
    assert isinstance(items, SortedMap), "there are only two kinds of map"
    return items.copy()


class Pager:
    """Connects a `Store` to its snapshot files, as a `PagingStore`. A small store stays in memory."""

    _host: RaftHost

    def __init__(self, node: Node, store: Store) -> None:
        self._node = node
        self._store = store
        self._flush_bytes = max(1, int(node.options.max_store_size * FLUSH_SHARE))
        self._flush: _Flush | None = None
        self._retry_at = 0.0
        self._retry_seconds = RETRY_SECONDS_MIN

    def attach(self, host: RaftHost) -> None:
        """Finish the setup with the host, which needs the pager in order to be created."""
        self._host = host
        host.applier.snapshotter.on_idle(self._on_snapshot_ended)
        self._store.flush_progress = self._flush_progress
        self._store.subscribe(self._on_writes)
        self._node.on_tick(self._flush_if_needed)

    @property
    def is_paged(self) -> bool:
        return self._store.data.is_paged

    @property
    def _storage(self) -> FileStorage:
        storage = self._host.log_storage.require_open()
        assert isinstance(storage, FileStorage), "only a member with a data directory pages"
        return storage

    def apply(self, data: bytes, decoded: Any = None) -> bool:
        return self._store.apply(data, decoded)

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        return self._store.load(chunks)

    # ------------------------------------------------------------------------------------------- snapshots

    @property
    def _needs_flush(self) -> bool:
        data = self._store.data
        threshold = self._flush_bytes
        if data.is_paged:
            room = changes_limit(data, self._node.options.max_store_size)
            threshold = min(max(1, int(room * FLUSH_SHARE)), REPLAY_BYTES_MAX)
        return data.size >= threshold and self._host.paging_refusal() is None

    def _on_writes(self, writes: Writes | None) -> None:
        if self._flush is None:
            self._flush_if_needed()
        elif writes is not None:
            self._flush.ranges += writes.ranges
            self._flush.keys |= dict.fromkeys(writes.keys)

    def _flush_if_needed(self) -> None:
        if self._needs_flush and self._node.loop.time() >= self._retry_at:
            self._host.applier.snapshotter.request_if_possible()

    def snapshot(self) -> Iterator[bytes] | None:
        self._end_flush()
        if not self.is_paged and not self._needs_flush:
            return self._store.snapshot()
        self._flush = _Flush(self._store)
        return self._flush.chunks()

    def _flush_progress(self) -> FlushProgress | None:
        flush = self._flush
        if flush is None:
            return None
        snapshotter = self._host.applier.snapshotter
        # Assume that every change adds data. With too low an estimate, progress would stop before the end.
        expected_bytes = max(1, snapshotter.last_bytes + flush.frozen.size)
        written = min(1.0, snapshotter.bytes_written / expected_bytes)
        before_move = (1 - MOVE_WEIGHT) * written
        room = changes_limit(flush.frozen, self._node.options.max_store_size)
        return FlushProgress(flush.frozen.size / room, before_move + (1 - before_move) * flush.moved)

    def _on_snapshot_ended(self) -> None:
        self._end_flush()
        if self._host.applier.snapshotter.failure:
            self._retry_at = self._node.loop.time() + self._retry_seconds
            self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)
        else:
            self._retry_at = 0.0
            self._retry_seconds = RETRY_SECONDS_MIN

    def _end_flush(self) -> None:
        if self._flush is not None:
            self._flush.frozen.release()
            self._flush = None

    async def move_to(self, snapshot: Snapshot) -> None:
        flush = self._flush
        if flush is None:
            return
        try:
            target = await run_in_thread(self._open_saved, snapshot, flush.index)
        except FileNotFoundError:
            if self._host.applier.unrestored or self._store.data is not flush.source:
                return  # a snapshot from the leader has replaced this one
            raise
        with target:
            # Two full caches might not fit in memory, and freeing one at once would stall the event loop.
            while isinstance(flush.source, PagedMap) and flush.source.file.shrink_cache():
                await asyncio.sleep(0)
            await self._catch_up(flush, target)
            if self._store.data is flush.source:
                self._store.move(target.copy())
        self._end_flush()
        # Freeing millions of items at once would stall the event loop, so keep them alive and free in steps.
        garbage = [_items_in_memory(flush.frozen), _items_in_memory(flush.source)]
        del flush
        for items in garbage:
            while items.discard_tail(STEP_LEAVES):
                await asyncio.sleep(0)

    async def _catch_up(self, flush: _Flush, target: OrderedMap) -> None:
        """Copy changes until `target` equals the store, or a snapshot from the leader replaces the store."""
        time = self._node.loop.time
        initial_backlog = flush.backlog
        backlog = initial_backlog
        while self._store.data is flush.source:
            # New changes do not count toward the slice, so the move ends however fast they arrive.
            while flush.backlog > backlog:
                flush.copy_change(target)
            deadline = time() + STEP_SECONDS
            for _ in range(min(backlog, STEP_KEYS)):
                flush.copy_change(target)
                if time() >= deadline:
                    break
            backlog = flush.backlog
            if not backlog:
                return
            flush.moved = 1 - backlog / initial_backlog
            await asyncio.sleep(0)

    # --------------------------------------------------------------------- opening files, in a worker thread

    def _open_saved(self, snapshot: Snapshot, index: BlockIndex) -> OrderedMap:
        with contextlib.ExitStack() as cleanup:
            file = self._storage.open_snapshot(snapshot)
            cleanup.callback(file.close)
            extent = read_contents(file.read, snapshot.size).store
            file.verify_around(*extent, index.checksum)
            self._save_index(file, extent, index)
            cleanup.pop_all()
        return self._map_of(file, extent, index)

    def open(self, snapshot: Snapshot) -> Callable[[], None]:
        file = self._storage.open_snapshot(snapshot)
        try:
            return self._open(file)
        except ValueError as error:
            self._storage.distrust_index(snapshot)
            raise UnusableStorageError(f"{file.path}: {error}\n{self._storage.remedy}") from error

    def _open(self, file: OpenSnapshot) -> Callable[[], None]:
        """Load a small state into memory, or index a large one. Errors are fatal to the node."""
        extent = read_supported_contents(file.read, file.snapshot.size).store
        saved = file.read_index()
        index = None if saved is None else BlockIndex.decode(saved.payload)
        size = extent.size if index is None else index.decoded_bytes(0, len(index.first_keys))
        if size < self._flush_bytes:
            # Without an index the number of keys is unknown, so the state may still turn out too large.
            with contextlib.suppress(StoreTooLargeError):
                chunks = file.verified_chunks(*extent) if extent.size else iter(())
                install = self._store.load(chunks, self._flush_bytes)
                file.close()
                return install
        if index is None:
            logger.info("%s: building the index", file.path)
            index = BlockIndex.scan(file.verified_chunks(*extent))
            self._save_index(file, extent, index)
        revision, time = head_of(iter([index.head]))
        return partial(self._store.replace, self._map_of(file, extent, index), revision, time)

    def _save_index(self, file: OpenSnapshot, extent: Extent, index: BlockIndex) -> None:
        try:
            self._storage.save_index(file.snapshot, IndexFile(*extent, index.checksum, index.encode()))
        except OSError as error:
            logger.warning("%s: cannot save the index, so the next start will rebuild it: %s", file.path, error)

    def _map_of(self, file: OpenSnapshot, extent: Extent, index: BlockIndex) -> OrderedMap:
        """Return a map that takes ownership of `file`."""
        if not index.first_keys:
            file.close()
            return SortedMap()
        source = Source(
            read=lambda offset, size: file.read(extent.offset + offset, size),
            fail=partial(self._fail, self._storage, file),
            close=partial(self._storage.close_later, file),
        )
        cache_bytes = cache_bytes_for(self._node.options.max_store_size)
        return PagedMap.of(SortedFile(index, source, cache_bytes))

    def _fail(self, storage: FileStorage, file: OpenSnapshot, what: str) -> NoReturn:
        """Fail the node and only then raise, because user code may catch the error (ACTOR-105)."""
        error = StorageError(f"{file.path}: {what}\n{storage.remedy}")
        storage.distrust_index(file.snapshot)
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:  # this is the thread that saves a snapshot
            self._node.loop.call_soon_threadsafe(self._node.failure.set_error, error)
        else:
            if running is self._node.loop:
                self._node.failure.set_error(error)
            else:  # inside `receive`, which hides the event loop that stopping Raft needs
                self._node.failure.set_error_and_notify_soon(error, self._node.loop)
        raise error
