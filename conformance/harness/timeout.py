"""A timeout for input from another process that tolerates scheduling delays in the suite."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

ITERATIONS: Final = 12
"""In so many iterations of the event loop, bytes get from the kernel to the task that waits for them. The
hello on a connection that is not yet accepted takes longest: five on asyncio's loop."""


@contextlib.asynccontextmanager
async def input_timeout(seconds: float) -> AsyncGenerator[None]:
    """Like `asyncio.timeout`, but the block first gets the input that has arrived. Raises `TimeoutError`.

    A late suite finds the answer and the end of the time in the same iteration of its loop.
    `asyncio.timeout` then drops the answer, although it may have come at once.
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
        handle = loop.call_later(seconds, expire, ITERATIONS)
        try:
            yield
        finally:
            handle.cancel()
