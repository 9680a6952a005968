"""Rate-limited logging for messages that a peer, a retry or a timer could repeat indefinitely."""

import asyncio
import logging
from typing import Unpack

from casty.base.exceptions import ExcInfo
from casty.base.log_limiter import Key, LogLimiter
from casty.base.logs import Fields, Logger


class Options(Fields, total=False):
    burst: int
    on_change: bool
    exc_info: ExcInfo | None


class LimitedLogger:
    """A logger that emits one message per key every few minutes, and logs repeats at DEBUG level.

    `burst` raises the number of messages allowed per key. `on_change` also lets a message through when its
    text differs from the previous one; do not use it if a peer controls the text. Must be called from the
    event loop.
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
        """Reset the rate limit for keys that start with `prefix`, once their problem is resolved."""
        self._limiter.reset(*prefix)

    def _write(self, level: int, text: str, key: Key, options: Options) -> None:
        now = asyncio.get_running_loop().time()
        burst = options.pop("burst", 1)
        on_change = options.pop("on_change", False)
        exc_info = options.pop("exc_info", None)
        suffix = self._limiter.allow(key, text if on_change else "", now, burst=burst)
        if self._limiter.node is not None:
            options["node"] = self._limiter.node()
        if suffix is None:
            level = logging.DEBUG
        self._logger.log(level, "%s%s", text, suffix or "", exc_info=exc_info, stacklevel=3, extra=options)
