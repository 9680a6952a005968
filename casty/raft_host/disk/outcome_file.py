"""Keeps the record of commands' outcomes in the data directory, without letting a slow disk block the loop.

The file is a series of updates, each of which adds to the ones before it:

    size of the body, u32 │ CRC-32, u32 │ body: last, final, spoiled, all gaps, further rejections

The body is a series of msgpack values. The file is synced when more outcomes become final, which is about once
a second, and at a shutdown. Reading stops at the first damaged update, so a crash can only shorten the record.
The checksum also covers the format and the storage id, so a file that describes another log reads as empty.
"""

import asyncio
import struct
from functools import partial
from math import inf
from pathlib import Path
from typing import Final
from zlib import crc32

from casty.base import platform
from casty.base.disk import Disk
from casty.base.futures import resolve
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.threads import CallThread, run_in_thread
from casty.base.timer import Timer
from casty.node.node import Node
from casty.raft_host.apply.outcomes import FILE, Outcomes
from casty.serialization.packing import pack_values, unpack_values

logger = logger_of(__name__)

TEMPORARY_FILE: Final = FILE + ".new"

DELAY_SECONDS: Final = 0.02
"""How long changes are collected before they are written."""

CLOSE_SECONDS: Final = 5.0
"""How long a shutdown waits for the last write. On a disk that is merely slow, it must not outlive the node."""

APPENDED_BYTES_MIN: Final = 64 << 10
"""The file is rewritten as a single update once it has doubled, and has grown by at least this much."""

_FORMAT: Final = b"outcomes 1"
_HEADER: Final = struct.Struct(">II")


class OutcomeFile:
    """Loads `outcomes`, and saves them shortly after each change. It does nothing until it is opened."""

    def __init__(self, node: Node) -> None:
        self.outcomes = Outcomes(self._on_change)
        self._node = node
        self._disk = platform.current().disk or Disk()
        self._path: Path | None = None
        self._thread: CallThread | None = None
        self._seed = 0
        self._timer = Timer(self._write_next)
        self._log = LimitedLogger(logger, node.log_limiter)
        self._unsaved: asyncio.Future[None] | None = None
        """Completes when the changes are written that no write has picked up yet. None if there are none."""
        self._saving: asyncio.Future[None] | None = None
        """Completes with the write in progress, if any."""
        self._saved_list: list[int] | None = None
        """The list of rejections whose first `_saved_count` items are in the file. None forces a rewrite."""
        self._saved_count = 0
        self._synced = 0, 0
        """The values of `final` and `spoiled` at the last sync."""
        self._is_closing = False
        self._size = 0
        self._rewrite_size = 0

    async def open(self, directory: Path, store_id: bytes, last_index: int) -> None:
        """Load the record of the log that has the storage id `store_id`, and ends at `last_index`."""
        self._seed = crc32(_FORMAT + store_id)
        try:
            await run_in_thread(self._load, directory / FILE)
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("cannot read the outcomes of commands, so the replay is not checked: %s", error)
        self.outcomes.forget_from(last_index + 1)
        self._path = directory / FILE

    @property
    def has_unsaved(self) -> bool:
        """Whether some changes are not in the file yet."""
        return self._unsaved is not None or self._saving is not None

    def flush(self) -> asyncio.Future[None] | None:
        """Write all changes now. Return a shared future for the end of that attempt, or None if none is due."""
        done = self._unsaved or self._saving
        self._write_next()
        return done

    async def close(self) -> None:
        """Write the last changes, unless the disk hangs."""
        self._is_closing = True
        if self._size:
            self._on_change()  # one more update syncs the earlier ones
        if (done := self.flush()) is not None:
            await asyncio.wait([done], timeout=CLOSE_SECONDS)
        self._timer.cancel()
        self._path = None
        if self._thread is not None:
            self._thread.stop()

    def _on_change(self) -> None:
        if self._unsaved is None and self._path is not None:
            loop = self._node.loop
            self._unsaved = loop.create_future()
            self._timer.set(loop, loop.time() + DELAY_SECONDS)

    def _write_next(self) -> None:
        """Write the unsaved changes now, or as soon as the write in progress has finished."""
        self._timer.set(self._node.loop, None)
        if self._unsaved is None or self._saving is not None or self._path is None:
            return
        self._saving, self._unsaved = self._unsaved, None
        outcomes = self.outcomes
        if outcomes.rejected is not self._saved_list or self._size > self._rewrite_size:
            self._saved_count = self._size = 0
        indexes = outcomes.last, outcomes.final, outcomes.spoiled
        body = pack_values([*indexes, outcomes.gaps, outcomes.rejected[self._saved_count :]])
        update = _HEADER.pack(len(body), crc32(body, self._seed)) + body
        must_sync = self._is_closing or self._synced != indexes[1:]
        self._synced = indexes[1:]
        self._thread = self._thread or CallThread("casty-outcomes")
        writing = self._thread.run(partial(self._write, self._path, update, self._size, must_sync))
        writing.add_done_callback(partial(self._on_written, self._saving))
        if not self._size:
            self._rewrite_size = len(update) + max(len(update), APPENDED_BYTES_MIN)
        self._size += len(update)
        self._saved_list = outcomes.rejected
        self._saved_count = len(outcomes.rejected)

    def _on_written(self, done: asyncio.Future[None], writing: asyncio.Future[None]) -> None:
        if (error := writing.exception()) is not None:
            # A member with a full disk must keep running, because only a snapshot can free space.
            self._log.warning(f"cannot save the outcomes of commands: {error}", key=("outcomes",))
            self._saved_list = None
        self._saving = None
        resolve(done, None)
        if self._timer.when == inf:  # it has rung during this write
            self._write_next()

    def _load(self, path: Path) -> None:
        data = self._disk.read(path)
        outcomes = self.outcomes
        start = _HEADER.size
        while start <= len(data):
            size, checksum = _HEADER.unpack_from(data, start - _HEADER.size)
            body = data[start : start + size]
            if not body or crc32(body, self._seed) != checksum:
                return
            outcomes.last, outcomes.final, outcomes.spoiled, gaps, rejected = unpack_values(body, 5)
            outcomes.gaps = [(after, last) for after, last in gaps]
            outcomes.rejected += rejected
            start += size + _HEADER.size

    def _write(self, path: Path, update: bytes, offset: int, must_sync: bool) -> None:
        """Append an update at `offset`, or replace the file with it if that is 0."""
        disk = self._disk
        temporary = path.with_name(TEMPORARY_FILE)
        fd = disk.open(path) if offset else disk.create(temporary)
        try:
            disk.write(fd, update, offset)
            if must_sync or not offset:  # a power cut after the rename could otherwise leave an empty file
                disk.sync_data(fd)
        finally:
            disk.close(fd)
        if not offset:
            disk.rename(temporary, path)
            disk.sync_directory(path.parent)
