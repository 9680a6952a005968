"""A timeout for work whose duration depends on the amount of data: it expires only when progress stops."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

POLL_SECONDS_MIN: Final = 0.05
POLL_SECONDS_MAX: Final = 1.0
POLLS_PER_TIMEOUT: Final = 20


@asynccontextmanager
async def stall_timeout(
    seconds: float, poll: Callable[[], Awaitable[object]]
) -> AsyncGenerator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but restart the timeout whenever the work has advanced.

    `poll` is called periodically. It returns a value that changes as the work advances, or a false value if
    there is nothing to report. It must not raise.
    """
    loop = asyncio.get_running_loop()
    interval = min(POLL_SECONDS_MAX, max(POLL_SECONDS_MIN, seconds / POLLS_PER_TIMEOUT))

    async def watch(timeout: asyncio.Timeout) -> None:
        previous: object = None
        while True:
            await asyncio.sleep(interval)
            position = await poll()
            if position and position != previous and not timeout.expired():
                previous = position
                timeout.reschedule(loop.time() + seconds)

    async with asyncio.timeout(seconds) as timeout:
        watcher = loop.create_task(watch(timeout))
        try:
            yield timeout
        finally:
            watcher.cancel()
