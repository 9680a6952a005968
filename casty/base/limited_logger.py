"""`LimitedLogger` writes log lines that a peer, a retry or a timer could repeat without end."""

from __future__ import annotations

import asyncio
import logging
from typing import Unpack

from casty.base.log_limiter import Key, LogLimiter
from casty.base.logs import Fields, Logger


class Options(Fields, total=False):
    burst: int
    on_change: bool


class LimitedLogger:
    """Writes a line once for each `key`, and again after some minutes. The repetitions have level DEBUG.

    It writes the first `burst` lines of a key. With `on_change`, it also writes a line whose text differs from
    the last one; do not use that if a peer chooses the text. Call it in the event loop.
    """

    def __init__(self, logger: Logger, limiter: LogLimiter | None = None) -> None:
        self._logger = logger
        self._limiter = limiter or LogLimiter()

    def info(self, text: str, *, key: Key, **options: Unpack[Options]) -> None:
        self._write(logging.INFO, text, key, options)

    def warning(self, text: str, *, key: Key, **options: Unpack[Options]) -> None:
        self._write(logging.WARNING, text, key, options)

    def error(self, text: str, *, key: Key, **options: Unpack[Options]) -> None:
        self._write(logging.ERROR, text, key, options)

    def log(self, level: int, text: str, *, key: Key, **options: Unpack[Options]) -> None:
        self._write(level, text, key, options)

    def reset(self, *prefix: object) -> None:
        """Forgets the keys that begin with `prefix`, because their problem has ended."""
        self._limiter.reset(*prefix)

    def _write(self, level: int, text: str, key: Key, options: Options) -> None:
        now = asyncio.get_running_loop().time()
        burst, on_change = options.pop("burst", 1), options.pop("on_change", False)
        suffix = self._limiter.allow(key, text if on_change else "", now, burst=burst)
        if self._limiter.node is not None:
            options["node"] = self._limiter.node()
        level = logging.DEBUG if suffix is None else level
        self._logger.log(level, "%s%s", text, suffix or "", stacklevel=3, extra=options)
