"""`FileErasure`: on each member, it removes the files from before the last erasure (spec ERASE-1).

It keeps nothing on the disk. Once a second it looks at the directory, and does the next step. So it goes on
after a restart, and a member that was away does it when it has caught up.

What must never happen: it reports an index while an older file exists. So only the directory decides that.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.base.threads import run_in_thread
from casty.log.host import RaftHost
from casty.network.node import Node
from casty.raft.events import ErasureRequested
from casty.raft.types import Index
from casty.replicated.admin.erasure import ErasureWatermark
from casty.replicated.store.state_machine import Store
from casty.storage.files import FileStorage

logger = logger_of(__name__)

RETRY_SECONDS: Final = 10.0
"""The pause after a failure, because a snapshot that fails may cost much."""

WARN_STEPS: Final = 60
"""An erasure that has taken so many steps is logged."""


class FileErasure:
    """Follows the mark in the store."""

    def __init__(self, node: Node, host: RaftHost, store: Store) -> None:
        self._node = node
        self._host = host
        self._store = store
        self._erased = Index(0)
        """No file is from before this index."""
        self._blocked_reason = ""
        self._steps = 0
        self._is_busy = False
        self._log = LimitedLogger(logger, node.log_limiter)
        node.on_tick(self._tick)

    def status(self) -> dict[str, Any]:
        """The key "erasure" of a node's status."""
        return {"index": self._erased, "obstacle": self._blocked_reason}

    def _tick(self) -> None:
        watermark, storage = ErasureWatermark.find(self._store.data), self._host.log_storage.storage
        if watermark is None or watermark.clean_index <= self._erased or self._is_busy or storage is None:
            return
        if isinstance(storage, FileStorage):
            self._node.create_task(self._try_step(storage, watermark.clean_index), eager=True)
        else:
            self._erased = watermark.clean_index

    async def _try_step(self, storage: FileStorage, index: Index) -> None:
        self._is_busy = True
        self._steps += 1
        try:
            await self._step(storage, index)
        except Exception as error:  # a snapshot callback may raise anything
            self._blocked_reason = text_of(error)
            self._warn()
            await asyncio.sleep(RETRY_SECONDS)
        else:
            if self._steps >= WARN_STEPS:
                self._warn()
        finally:
            self._is_busy = False

    def _warn(self) -> None:
        text = f"deleted data is still on the disk of {self._node.known_as}: {self._blocked_reason}"
        self._log.warning(text, key=("erasure",))

    async def _step(self, storage: FileStorage, index: Index) -> None:
        """A busy member needs two snapshots: one to end its segment, and one for the last entries in there."""
        host = self._host
        names, last_entry = await run_in_thread(storage.begin_erasure, index)
        if not names:
            self._erased = index
            self._blocked_reason = ""
            self._steps = 0
            return
        self._blocked_reason = f"it still has {', '.join(names[:3])}{' and more' if names[3:] else ''}"
        if host.snapshots.backups:
            self._blocked_reason += "; a backup is being copied"
        if (raft := host.raft) is None:
            return
        needed = min(last_entry, raft.log.last_index)
        if raft.snapshot is None or raft.snapshot.last_included_index < needed:
            if host.applier.last_applied < needed:
                self._blocked_reason = host.applier.missing or f"it has not applied entry {needed:,}"
                return
            await asyncio.shield(host.applier.snapshotter.create())
        host.loop.post(ErasureRequested(index))
