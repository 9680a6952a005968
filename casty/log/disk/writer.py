"""`LogStorage`: opens the storage of a node's log, writes to it in a thread of its own, reads it and closes it.

How it works. The event loop must never wait long for a disk. So `open_storage` and `close_storage` work in a
thread, and `LogWriter` has a thread that takes all queued writes at once: one write and one fsync serve
everything that was submitted during the last one. Then it reports the highest token, and the core releases the
messages that depended on these writes.

A fast disk needs less time than the event loop needs to sleep, to be woken by the thread and to compete with it
for the interpreter. So the loop waits for the thread, but at most `WAIT_SECONDS`: that halves the processor
time of a write. If the disk is slower than that, or hangs, the loop goes on. It waits in vain only once in
`PAUSE_SECONDS` on average. So a slow disk takes a hundredth of the loop's time from heartbeats and actors.

What must never happen:

- a token is reported before its write and all earlier ones are durable;
- a failed write or fsync is tried again. The kernel may have dropped the data, so the thread reports the error
  and ends (spec PERSIST-4).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NamedTuple

from casty.base import platform
from casty.base.histogram import Histogram
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.errors import StorageError
from casty.log.loop import RaftLoop
from casty.network.node import Node
from casty.raft.events import EntriesLoaded, LoadEntries
from casty.raft.log import UNLIMITED
from casty.raft.types import Entry, Index, NodeId, Recovered, Snapshot, Write
from casty.storage.api import Storage
from casty.storage.files import FileStorage
from casty.storage.memory import MemoryStorage

logger = logger_of(__name__)

CLOSE_SECONDS = 5.0
"""How long the disk has to finish its writes when the node ends. None of them was acknowledged."""

WAIT_SECONDS = 0.001
"""How long the event loop waits for one write."""

PAUSE_SECONDS = 0.1
"""How long it does not wait after a write that took longer."""

BACKOFF_CREDITS = 5
"""The time without such a write counts for up to so many later pauses, because a fast disk has slow writes,
too."""


async def open_storage(
    directory: Path | None, node_id: NodeId | None, default: NodeId, log_bytes_max: int = UNLIMITED
) -> tuple[Storage, NodeId, Recovered]:
    """The storage, its node id, and its content. A storage on disk is opened in a thread, because that may take
    long.

    `node_id` must match the directory. If it is None, the directory's own id is used, else `default`.
    `log_bytes_max` is that of `Storage.load`. Raises UnusableStorageError and StorageError. After an error or a
    cancellation the storage is closed.
    """
    if directory is None:
        memory = MemoryStorage(platform.current().random)
        return memory, node_id or default, memory.load(log_bytes_max)
    opening = run_in_thread(_open, directory, node_id, default, log_bytes_max)
    try:
        files, recovered = await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_abandoned)
        raise
    return files, files.node_id, recovered


async def close_storage(storage: Storage, writer: LogWriter | None) -> bool:
    """Closes the storage after the queued writes. Returns False if the disk hangs.

    In that case it closes when the disk continues. Until then no other process can use the directory.
    """
    if writer is None:
        storage.close()
        return True
    writer.stop()
    closing = run_in_thread(_join_and_close, storage, writer)
    done, _ = await asyncio.wait([closing], timeout=CLOSE_SECONDS)
    if done:
        closing.result()
    return bool(done)


def _open(
    directory: Path, node_id: NodeId | None, default: NodeId, log_bytes_max: int
) -> tuple[FileStorage, Recovered]:
    storage = FileStorage.open(directory, node_id, default_node_id=default)
    try:
        return storage, storage.load(log_bytes_max)
    except BaseException:
        storage.close()
        raise


def _close_abandoned(opening: asyncio.Future[tuple[FileStorage, Recovered]]) -> None:
    """Closes a storage that was opened after its caller was cancelled."""
    if not opening.cancelled() and opening.exception() is None:
        opening.result()[0].close()


def _join_and_close(storage: Storage, writer: LogWriter) -> None:
    writer.join()
    storage.close()


class _Batch(NamedTuple):
    """Writes that the thread has finished."""

    size: int
    token: int
    """The highest one."""
    seconds: float


class LogWriter:
    """Writes to a storage in a thread of its own, in order, and reports to the event loop what is durable.

    `durable` gets the highest token of each batch. `failed` gets the error that ends the thread, once.
    `durations` gets the seconds that each write has taken, its fsync included.
    """

    def __init__(
        self,
        storage: Storage,
        loop: asyncio.AbstractEventLoop,
        durable: Callable[[int], None],
        failed: Callable[[StorageError], None],
        durations: Histogram | None = None,
    ) -> None:
        self._durations = durations
        self.slowest = 0.0
        """The seconds of the slowest write since `take_slowest`."""
        self._uptime = platform.current().uptime
        self._storage = storage
        self._loop = loop
        self._durable = durable
        self._failed = failed
        self._queue: SimpleQueue[Write | None] = platform.current().queue()
        self._finished: SimpleQueue[_Batch] = platform.current().queue()
        self._open = 0
        """Writes that were submitted and not reported."""
        self._busy_since = 0.0
        """When the thread began its present batch, by the clock of the loop."""
        self._waits_from = loop.time()
        """When the loop may wait for a write again, by its clock."""
        self._is_waiting = False
        """The loop waits for the thread, which need not wake it in another way."""
        self._thread = platform.current().thread(self._run, "casty-writer")

    @property
    def busy_seconds(self) -> float:
        """How long the present write has taken so far; 0 without one."""
        return self._loop.time() - self._busy_since if self._open else 0.0

    def start(self) -> None:
        self._thread.start()

    def submit(self, write: Write) -> None:
        """Queues a write. On a fast disk, it is durable and reported when this returns."""
        if not self._open:
            self._busy_since = self._loop.time()
        waits = not self._open and self._busy_since >= self._waits_from
        self._open += 1
        self._is_waiting = waits
        self._queue.put(write)
        if waits:
            self._wait()

    def _wait(self) -> None:
        try:
            batch = self._finished.get(timeout=WAIT_SECONDS)
        except Empty:
            earliest = self._loop.time() - BACKOFF_CREDITS * PAUSE_SECONDS
            self._waits_from = max(self._waits_from, earliest) + PAUSE_SECONDS
            self._is_waiting = False
            self._report()  # the thread may have finished before it could see that
        else:
            self._is_waiting = False
            self._on_durable(batch)

    def _report(self) -> None:
        """Reports the batches that have been finished, if they were not reported yet."""
        while not self._finished.empty():
            self._on_durable(self._finished.get())

    def _on_durable(self, batch: _Batch) -> None:
        self._open -= batch.size
        if self._open:
            self._busy_since = self._loop.time()
        self.slowest = max(self.slowest, batch.seconds)
        if self._durations is not None:
            self._durations.observe(batch.seconds)
        self._durable(batch.token)

    def take_slowest(self) -> float:
        """Returns `slowest`, and begins it again."""
        seconds = self.slowest
        self.slowest = 0.0
        return seconds

    def stop(self) -> None:
        """Lets the thread finish the queued writes, and end."""
        self._queue.put(None)

    def join(self) -> None:
        """Blocks until the thread has ended."""
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        more = True
        while more:
            batch, more = self._next_batch()
            if batch and not self._write(batch):
                return

    def _next_batch(self) -> tuple[list[Write], bool]:
        batch: list[Write] = []
        item = self._queue.get()
        while item is not None:
            batch.append(item)
            if self._queue.empty():
                return batch, True
            item = self._queue.get()
        return batch, False

    def _write(self, batch: list[Write]) -> bool:
        began = self._uptime()
        try:
            self._storage.write(batch)
        except StorageError as error:
            self._notify_loop(self._failed, error)
            return False
        except Exception as error:  # without this, a bug in the storage would look like a slow disk
            failure = StorageError(f"the storage failed: {error!r}")
            failure.__cause__ = error
            self._notify_loop(self._failed, failure)
            return False
        self._finished.put(_Batch(len(batch), max([write.token for write in batch]), self._uptime() - began))
        if not self._is_waiting:
            self._notify_loop(self._report)
        return True

    def _notify_loop[*Ts](self, callback: Callable[[*Ts], None], *values: *Ts) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *values)
        except RuntimeError:  # the loop is closed, so nothing waits for the result
            pass


class LogStorage:
    """The storage of one node. It writes what the core asks for, and reads entries that have left the memory.

    `durable` gets the highest token of the writes that are durable.
    """

    def __init__(self, node: Node, loop: RaftLoop, durable: Callable[[int], None]) -> None:
        self.storage: Storage | None = None
        """None before `open` and after `close`."""
        self.writer: LogWriter | None = None
        """None for a storage in memory, which writes at once."""
        self.durations = Histogram()
        """Of the writes."""
        self._node = node
        self._loop = loop
        self._durable = durable

    async def open(self, default: NodeId) -> tuple[NodeId, Recovered]:
        """See `open_storage`."""
        node, options = self._node, self._node.options
        memory = options.raft.log_memory_bytes
        self.storage, node_id, recovered = await open_storage(options.directory, node.known_as, default, memory)
        return node_id, recovered

    def start(self, damaged: Callable[[Snapshot, str], None]) -> None:
        """Starts the threads that write and verify the files. `damaged` is called from such a thread."""
        node = self._node
        if isinstance(self.storage, FileStorage):
            self.storage.claims.begin_waiting()
            self.writer = LogWriter(
                self.storage, node.loop, self._durable, node.failure.set_error, self.durations
            )
            self.writer.start()
            if node.options.scrub_rate is not None:
                self.storage.scrub(node.options.scrub_rate, damaged)

    async def close(self) -> None:
        """Closes the storage after the queued writes."""
        storage, self.storage = self.storage, None
        if isinstance(storage, FileStorage):
            storage.claims.end_waiting()
        if storage is not None and not await close_storage(storage, self.writer):
            text = "the disk of node %s has hung for %g s; its unfinished writes were not acknowledged"
            logger.error(text, self._node.known_as, CLOSE_SECONDS)

    def write(self, write: Write) -> None:
        """Begins a write."""
        if self.writer is not None:
            self.writer.submit(write)
        elif self.storage is not None:
            self.storage.write([write])
            self._durable(write.token)

    @property
    def damage(self) -> str | None:
        """What the scrubber has found in the log; None if nothing."""
        return self.storage.damage if isinstance(self.storage, FileStorage) else None

    def require_open(self) -> Storage:
        """The storage. Raises StorageError if it is closed."""
        if self.storage is None:
            raise StorageError("the storage is closed")
        return self.storage

    async def entries(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """See `Storage.read_entries`. A disk is read in a thread of its own."""
        storage = self.require_open()
        if isinstance(storage, MemoryStorage):  # only one thread may use it
            return storage.read_entries(first, bytes_max)
        return await run_in_thread(storage.read_entries, first, bytes_max)

    async def load(self, load: LoadEntries) -> None:
        """Gives the core the entries that it asks for.

        If they cannot be read, Raft ends here, as after a failed write, and another member can lead.
        """
        try:
            entries = await self.entries(load.first, load.bytes_max)
        except StorageError as error:
            if self._loop.raft is not None:
                self._node.failure.set_error(error)
        else:
            self._loop.post(EntriesLoaded(load.first, entries))
