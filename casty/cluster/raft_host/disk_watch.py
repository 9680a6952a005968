"""`DiskWatch` measures the free space and the speed of a disk."""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from typing import Any, Final

from casty.base import platform
from casty.base.text import in_units
from casty.base.threads import run_in_thread
from casty.cluster.node.limited_logger import LimitedLogger
from casty.cluster.node.node import Node
from casty.cluster.raft_host.log_store import LogStore
from casty.storage.files import FileStore
from casty.storage.space import Space

logger = logging.getLogger(__name__)

SLOW_SECONDS: Final = 0.5
SLOW_TICKS: Final = 15
"""A write that takes so long is logged, and the status shows it for so many ticks."""


class DiskWatch:
    """The disk of this member."""

    def __init__(self, node: Node, log_store: LogStore) -> None:
        self.space: Space | None = None
        """The latest measurement; None without a directory."""
        self._node = node
        self._log_store = log_store
        self._log = LimitedLogger(logger, node.log_limiter)
        self._slowest = deque([0.0], maxlen=SLOW_TICKS)
        self._is_measuring = False
        node.on_tick(self._tick)

    def _tick(self) -> None:
        store, writer = self._log_store.store, self._log_store.writer
        if writer is None or not isinstance(store, FileStore):
            return
        self._slowest.append(seconds := writer.slowest)
        writer.slowest = 0.0
        if seconds >= SLOW_SECONDS:
            text = f"the disk of {self._node.known_as} is slow: a write has taken {seconds:,.1f} s"
            self._log.warning(text, key=("slow disk",))
        if not self._is_measuring:
            self._node.create_task(self._measure(store), eager=True)

    async def _measure(self, store: FileStore) -> None:
        """A real disk may hang, so it is asked in a thread. If it fails, the next write reports that."""
        self._is_measuring, space = True, None
        with contextlib.suppress(OSError):
            space = store.space() if platform.current().disk else await run_in_thread(store.space)
        self._is_measuring = False
        if space is not None and space.total:  # some file systems tell no size
            self.space = space
            self._warn(space)

    def _warn(self, space: Space) -> None:
        if space.room < space.warning:
            level, state = (logging.ERROR, "full") if space.room < 0 else (logging.WARNING, "nearly full")
            sizes = f"{in_units(space.free)} are free, and its reserve is {in_units(space.reserve)}"
            self._log.log(level, f"the disk of {self._node.known_as} is {state}: {sizes}", key=("space", state))

    def status(self) -> dict[str, Any]:
        """The keys "space" and "fsync" of a node's status."""
        space, writer, figures = self.space, self._log_store.writer, None
        if space is not None:
            states = {"is_low": space.room < space.warning, "is_full": space.room < 0}
            figures = {**space._asdict(), "reserve": space.reserve, **states}
        return {"space": figures, "fsync": None if writer is None else max(writer.slowest, *self._slowest)}
