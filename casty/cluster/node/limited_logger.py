"""`LimitedLogger` writes log lines that a peer, a retry or a timer could repeat without end."""

from __future__ import annotations

import asyncio
import logging

from casty.cluster.node.log_limiter import Key, LogLimiter


class LimitedLogger:
    """Writes a line once for each `key`, and again after some minutes. The repetitions have level DEBUG.

    It writes the first `burst` lines of a key. With `on_change`, it also writes a line whose text differs from
    the last one; do not use that if a peer chooses the text. Call it in the event loop.
    """

    def __init__(self, logger: logging.Logger, limiter: LogLimiter | None = None) -> None:
        self._logger = logger
        self._limiter = limiter or LogLimiter()

    def info(self, text: str, *, key: Key, burst: int = 1, on_change: bool = False) -> None:
        self._write(logging.INFO, text, key, burst, on_change)

    def warning(self, text: str, *, key: Key, burst: int = 1, on_change: bool = False) -> None:
        self._write(logging.WARNING, text, key, burst, on_change)

    def error(self, text: str, *, key: Key, burst: int = 1, on_change: bool = False) -> None:
        self._write(logging.ERROR, text, key, burst, on_change)

    def log(self, level: int, text: str, *, key: Key, burst: int = 1, on_change: bool = False) -> None:
        self._write(level, text, key, burst, on_change)

    def reset(self, *prefix: object) -> None:
        """Forgets the keys that begin with `prefix`, because their problem has ended."""
        self._limiter.reset(*prefix)

    def _write(self, level: int, text: str, key: Key, burst: int, on_change: bool) -> None:
        now = asyncio.get_running_loop().time()
        suffix = self._limiter.allow(key, text if on_change else "", now, burst=burst)
        self._logger.log(logging.DEBUG if suffix is None else level, "%s%s", text, suffix or "", stacklevel=3)
