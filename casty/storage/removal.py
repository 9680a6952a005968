"""Deletes obsolete segments and snapshots in a background thread, so that writes never wait for it."""

import math
from collections.abc import Sequence
from queue import SimpleQueue
from threading import Thread  # noqa: TID251
from typing import Final

from casty.base import platform
from casty.base.logs import logger_of
from casty.storage.directory import Directory

logger = logger_of("casty.storage")

CLOSE_SECONDS: Final = 2.0
"""How long `close` keeps deleting. One snapshot of a large store can replace hundreds of segments."""


class Remover:
    """Removes files in the given order.

    If a deletion fails, a warning is logged and the next `remove` retries it. Later files are held back until
    then, because the remaining segments must always be contiguous (STORE-13).

    Each removal needs a sync of the directory (STORE-9), which takes as long as a sync of the log. Without the
    thread, a snapshot that replaces many segments would delay commits. Tests pass `threaded=False` to have all
    system calls in one thread.
    """

    def __init__(self, directory: Directory, *, threaded: bool = True) -> None:
        self._directory = directory
        self._threaded = threaded
        self._left: list[str] = []
        self._names: SimpleQueue[Sequence[str] | None] = platform.current().queue()
        self._thread: Thread | None = None
        self._uptime = platform.current().uptime
        self._deadline = math.inf

    def remove(self, names: Sequence[str]) -> None:
        """Queue files for deletion by the background thread, or delete them now if threading is off."""
        if not self._threaded:
            self._remove(names)
            return
        if names or self._left:
            self._names.put(names)
        if names and self._thread is None:
            self._thread = platform.current().thread(self._run, "casty-remover")
            self._thread.start()

    def close(self) -> None:
        """Stop the thread after the queued deletions, or CLOSE_SECONDS of them. Recovery does the rest."""
        if self._thread is not None:
            self._deadline = self._uptime() + CLOSE_SECONDS
            self._names.put(None)
            self._thread.join()
            self._thread = None

    def _run(self) -> None:
        while (names := self._names.get()) is not None:
            self._remove(names)

    def _remove(self, names: Sequence[str]) -> None:
        self._left += names
        while self._left and self._uptime() < self._deadline:
            try:
                self._directory.remove(self._left[:1])
            except OSError as error:
                path = self._directory.path
                count = len(self._left)
                logger.warning(
                    "%s: %d old files are left: %s cannot be removed: %s", path, count, self._left[0], error
                )
                return
            del self._left[0]
