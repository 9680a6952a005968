"""Streams snapshots to and from storage in worker threads, never holding a whole one in memory."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from zlib import crc32

from casty.base.exceptions import is_shortage
from casty.base.futures import resolve
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.base.threads import run_in_thread
from casty.errors import StorageError
from casty.node.node import Node
from casty.raft.events import ChunkLoaded, LoadChunk, SnapshotTaken
from casty.raft.types import Index, ServerId, Snapshot
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.raft_host.apply.snapshotter import Snapshotter
from casty.raft_host.disk.writer import LogStorage
from casty.raft_host.loop import RaftLoop
from casty.storage.directory import SYNC_BYTES

logger = logger_of(__name__)


class SnapshotFiles:
    """Saves and reads a node's snapshot files."""

    def __init__(self, node: Node, loop: RaftLoop, log_storage: LogStorage) -> None:
        self._node = node
        self._loop = loop
        self._log_storage = log_storage
        self.backups: dict[int, Snapshot] = {}
        """Snapshots that must be kept because `casty backup` is copying them, by backup number."""
        self.first_needed_index: Callable[[], Index | None] = lambda: None
        """Returns the first log entry that the archive still needs, or None if there is no archive."""
        self.writes: deque[tuple[int, Snapshot]] = deque()
        """In-flight log writes that reference a snapshot, as (write token, snapshot) pairs."""
        self._waiting: tuple[Snapshot, asyncio.Future[None]] | None = None
        """The most recently saved snapshot, until the log durably references it or a newer one."""

    def read(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """Read a byte range of a snapshot. This blocks, and may raise OSError."""
        return self._log_storage.require_open().read_chunk(snapshot, offset, size)

    async def save(self, index: Index, data: SnapshotData, is_space_low: Callable[[], bool]) -> bool:
        """Save a snapshot taken at `index`, and let the core compact the log.

        Waits until the log durably references the snapshot, because recovery ignores unreferenced files.
        Returns False if the snapshot is no longer needed.
        """
        raft = self._loop.raft
        storage = self._log_storage.storage
        if raft is None or storage is None or raft.origin is None:
            return False
        term = raft.log.term_at(index)
        if term is None:  # a snapshot of the leader has replaced these entries
            return False
        snapshot = Snapshot(index, term, raft.origin, raft.configuration_at(index))
        saved = await run_in_thread(storage.save_snapshot, snapshot, self._within_limit(data), data.first)
        latest = raft.snapshot
        if latest is None or (latest != saved and latest.last_included_index <= index):
            self._waiting = saved, asyncio.get_running_loop().create_future()
            needed_from = self.first_needed_index()
            self._loop.post(SnapshotTaken(saved, keeps_entries=not is_space_low(), needed_from=needed_from))
            await self._waiting[1]
        return True

    def write_begins(self, token: int, snapshot: Snapshot) -> None:
        """Record the start of a log write that references `snapshot`."""
        self.writes.append((token, snapshot))

    def write_ended(self, token: int) -> None:
        """Record that all writes up to `token` are durable."""
        while self.writes and self.writes[0][0] <= token:
            _, named = self.writes.popleft()
            if self._waiting is None:
                continue
            saved, done = self._waiting
            if named == saved or named.last_included_index > saved.last_included_index:
                self._waiting = None
                resolve(done, None)

    def _within_limit(self, data: SnapshotData) -> Iterator[bytes]:
        """Yield the snapshot's chunks, raising ValueError if it becomes too large to send to followers."""
        most = self._node.options.raft.snapshot_bytes_max
        for chunk in data:
            if data.size > most:
                msg = f"the snapshot has {data.size:,} bytes or more; the limit is {most:,}"
                raise ValueError(msg)
            # A callback may return its whole state at once, and a shutdown waits for the chunk being written.
            for offset in range(0, len(chunk), SYNC_BYTES):
                yield chunk[offset : offset + SYNC_BYTES]


class SnapshotLoader:
    """Reads snapshot chunks for sending to followers, and replaces corrupt snapshots."""

    def __init__(self, node: Node, loop: RaftLoop, files: SnapshotFiles, snapshotter: Snapshotter) -> None:
        self._node = node
        self._loop = loop
        self._files = files
        self._snapshotter = snapshotter
        self._log = LimitedLogger(logger, node.log_limiter)
        self._sums: dict[ServerId, tuple[int, int]] = {}
        """The running size and checksum of the data read for each follower."""

    async def load(self, load: LoadChunk) -> None:
        """Read a snapshot chunk to send to a follower.

        A corrupt snapshot is replaced with a new one, so that the transfer can restart.
        """
        data = None
        try:
            data = await run_in_thread(self._read_verified, load)
        except StorageError:
            return  # the storage is closed
        except (OSError, ValueError, MemoryError) as error:
            if is_shortage(error):
                text = f"sending the snapshot to {load.to.node_id} failed, and will be retried: {error!r}"
                self._log.warning(text, key=("snapshot shortage",))
                await asyncio.sleep(self._node.options.election_timeout)  # the transfer restarts at once
            else:
                await self._replace(load.snapshot, str(error))
        self._loop.post(ChunkLoaded(load, data))

    def _read_verified(self, load: LoadChunk) -> bytes:
        """Read a snapshot chunk.

        Raises:
            ValueError: The file is truncated, or this is the final chunk and the checksum does not match.
        """
        data = self._files.read(load.snapshot, load.offset, load.size)
        if len(data) < load.size:
            raise ValueError(f"the file is truncated; expected {load.snapshot.size:,} bytes of data")
        size, checksum = self._sums.pop(load.to, (0, 0)) if load.offset else (0, 0)
        if size == load.offset:  # a resumed transfer cannot be verified here
            size += len(data)
            checksum = crc32(data, checksum)
            if size < load.snapshot.size:
                self._sums[load.to] = size, checksum
            elif checksum != load.snapshot.checksum:
                msg = f"the snapshot data has checksum {checksum:08x}; expected {load.snapshot.checksum:08x}"
                raise ValueError(msg)
        return data

    def report(self, damaged: Snapshot, why: str) -> None:
        """Schedule the replacement of a corrupt snapshot. Thread-safe."""
        node = self._node
        node.loop.call_soon_threadsafe(lambda: node.create_task(self._replace(damaged, why)))

    async def _replace(self, damaged: Snapshot, why: str) -> None:
        """Replace a corrupt snapshot with a new one, and wait until it is saved (spec STORE-17).

        On failure, sleep for two election timeouts so that the caller does not retry in a tight loop.
        """
        raft = self._loop.raft
        if raft is None or raft.snapshot != damaged:
            return  # a newer one has replaced it
        about = ("damaged snapshot",)
        name = f"the snapshot up to entry {damaged.last_included_index}"
        text = f"{name} is damaged: {why}; replacing it with a new one"
        self._log.error(text, key=about)
        try:
            if await self._snapshotter.replace():
                logger.warning("%s is replaced", name)
                return
        except Exception as error:
            text = f"{name} cannot be replaced yet: {text_of(error, repr)}"
            self._log.error(text, key=(*about, "stays"))
        await asyncio.sleep(2 * self._node.options.election_timeout)
