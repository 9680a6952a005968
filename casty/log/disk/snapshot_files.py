"""The data of snapshots: `SnapshotFiles` saves and reads it in threads, `SnapshotLoader` reads it for
followers.

No method holds the whole data in memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from zlib import crc32

from casty.base.futures import resolve
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.base.threads import run_in_thread
from casty.errors import StorageError
from casty.log.apply.snapshot_format import SnapshotData
from casty.log.apply.snapshotter import Snapshotter
from casty.log.disk.writer import LogStorage
from casty.log.loop import RaftLoop
from casty.network.node import Node
from casty.raft.events import ChunkLoaded, LoadChunk, SnapshotTaken
from casty.raft.types import Index, ServerId, Snapshot

logger = logger_of(__name__)


class SnapshotFiles:
    """Saves and reads the snapshots of a storage."""

    def __init__(self, node: Node, loop: RaftLoop, log_storage: LogStorage) -> None:
        self._node = node
        self._loop = loop
        self._log_storage = log_storage
        self.backups: dict[int, Snapshot] = {}
        """The snapshots that `casty backup` copies, by the number of the backup. The storage keeps them."""
        self.writes: deque[tuple[int, Snapshot]] = deque()
        """The writes of the log that name a snapshot and are not durable yet, by token."""
        self._waiting: tuple[Snapshot, asyncio.Future[None]] | None = None
        """The snapshot that was saved last, while no durable write names it or a later one."""

    def read(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """A part of the data. Blocks. Raises OSError."""
        return self._log_storage.require_open().read_chunk(snapshot, offset, size)

    async def save(self, index: Index, data: SnapshotData, is_space_low: Callable[[], bool]) -> bool:
        """Saves the state after an entry. The core then drops the log entries that it replaces.

        Returns when the snapshot would survive a crash: a start ignores data that the log does not name.
        """
        raft, storage = self._loop.raft, self._log_storage.storage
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
            self._loop.post(SnapshotTaken(saved, keeps_entries=not is_space_low()))
            await self._waiting[1]
        return True

    def write_begins(self, token: int, snapshot: Snapshot) -> None:
        """Notes a write of the log that names this snapshot."""
        self.writes.append((token, snapshot))

    def write_ended(self, token: int) -> None:
        """All writes up to `token` are durable."""
        while self.writes and self.writes[0][0] <= token:
            _, named = self.writes.popleft()
            if self._waiting is None:
                continue
            saved, done = self._waiting
            if named == saved or named.last_included_index > saved.last_included_index:
                self._waiting = None
                resolve(done, None)

    def _within_limit(self, data: SnapshotData) -> Iterator[bytes]:
        """Raises ValueError if the snapshot is too large: the log stays, because no member could get it."""
        most = self._node.options.raft.snapshot_bytes_max
        for chunk in data:
            if data.size > most:
                msg = f"the snapshot has {data.size:,} bytes or more; the limit is {most:,}"
                raise ValueError(msg)
            yield chunk


class SnapshotLoader:
    """Reads the parts of a snapshot that the core sends to followers, and replaces a damaged snapshot."""

    def __init__(self, node: Node, loop: RaftLoop, files: SnapshotFiles, snapshotter: Snapshotter) -> None:
        self._node = node
        self._loop = loop
        self._files = files
        self._snapshotter = snapshotter
        self._log = LimitedLogger(logger, node.log_limiter)
        self._sums: dict[ServerId, tuple[int, int]] = {}
        """The size and the checksum of what was read for each follower, from offset 0 on."""

    async def load(self, load: LoadChunk) -> None:
        """Gives the core a part. If the data is damaged, the core begins again with the snapshot that replaces
        it."""
        data = None
        try:
            data = await run_in_thread(self._read_verified, load)
        except StorageError:
            return  # the storage is closed
        except (OSError, ValueError) as error:
            await self._replace(load.snapshot, str(error))
        self._loop.post(ChunkLoaded(load, data))

    def _read_verified(self, load: LoadChunk) -> bytes:
        """Raises ValueError instead of returning the last part if the checksum of the whole is wrong."""
        data = self._files.read(load.snapshot, load.offset, load.size)
        size, checksum = self._sums.pop(load.to, (0, 0)) if load.offset else (0, 0)
        if size == load.offset:  # it is not if the follower had the first parts already
            size, checksum = size + len(data), crc32(data, checksum)
            if size < load.snapshot.size:
                self._sums[load.to] = size, checksum
            elif checksum != load.snapshot.checksum:
                msg = f"its data has checksum {checksum:08x}; expected {load.snapshot.checksum:08x}"
                raise ValueError(msg)
        return data

    def report(self, damaged: Snapshot, why: str) -> None:
        """Replaces a damaged snapshot. Any thread may call this."""
        node = self._node
        node.loop.call_soon_threadsafe(lambda: node.create_task(self._replace(damaged, why)))

    async def _replace(self, damaged: Snapshot, why: str) -> None:
        """Takes a new snapshot, because the data of this one is damaged (spec STORE-17).

        Returns when it is saved. If that fails, returns after two election timeouts, so that a caller can try
        again.
        """
        raft = self._loop.raft
        if raft is None or raft.snapshot != damaged:
            return  # a newer one has replaced it
        about, name = ("damaged snapshot",), f"the snapshot up to entry {damaged.last_included_index}"
        text = f"{name} is damaged: {why}; a new one replaces it"
        self._log.error(text, key=about)
        try:
            if await self._snapshotter.replace():
                logger.warning("%s is replaced", name)
                return
        except Exception as error:
            text = f"{name} cannot be replaced yet: {text_of(error, repr)}"
            self._log.error(text, key=(*about, "stays"))
        await asyncio.sleep(2 * self._node.options.election_timeout)
