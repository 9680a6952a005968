"""A timeout for input from another process that tolerates scheduling delays in the suite."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

GRACE_ITERATIONS: Final = 12
"""The number of event loop iterations allowed for received bytes to reach the task that awaits them.

The slowest path is a hello on a connection that has not been accepted yet, which takes five.
"""


@contextlib.asynccontextmanager
async def input_timeout(seconds: float) -> AsyncGenerator[None]:
    """Raise `TimeoutError` after `seconds`, but first let the block process input that has already arrived.

    If the suite runs late, a response and the deadline can be noticed in the same event loop iteration.
    `asyncio.timeout` would then report a timeout even though the node responded promptly.
    """
    loop = asyncio.get_running_loop()
    handle: asyncio.Handle

    def expire(iterations: int) -> None:
        nonlocal handle
        if iterations:
            handle = loop.call_soon(expire, iterations - 1)
        else:
            limit.reschedule(loop.time())

    async with asyncio.timeout(None) as limit:
        handle = loop.call_later(seconds, expire, GRACE_ITERATIONS)
        try:
            yield
        finally:
            handle.cancel()
