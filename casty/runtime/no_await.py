"""Runs a replicated actor's coroutine synchronously, rejecting any attempt to suspend or use the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from types import CoroutineType
from typing import Final, NoReturn, cast

WAITS: Final = (
    "a replicated actor must not wait: its `receive` cannot sleep, create tasks or otherwise use asyncio. "
    "Use ctx.ref(name) to ask other replicated actors, and a job for any other asynchronous work"
)


class _NoLoop:
    """A stand-in for the running event loop that raises RuntimeError on any use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(WAITS)


_NO_LOOP: Final = cast("asyncio.AbstractEventLoop", _NoLoop())


def run_without_await(awaitable: Awaitable[object]) -> None:
    """Run a coroutine to completion synchronously.

    Raise RuntimeError if it suspends or uses the event loop. The real loop is hidden meanwhile, so that the
    outcome does not depend on the loop's state.
    """
    if not isinstance(awaitable, CoroutineType):
        msg = f"`receive` must be async, but returned {type(awaitable).__qualname__}; use `async def`"
        raise TypeError(msg)
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(_NO_LOOP)
    try:
        for _ in awaitable.__await__():
            awaitable.close()  # close it here, so that its cleanup code cannot reach the loop either
            raise RuntimeError(WAITS)
    finally:
        asyncio._set_running_loop(loop)


def refuse_await(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise RuntimeError if `loop` is the stand-in installed by `run_without_await`."""
    if loop is _NO_LOOP:
        raise RuntimeError(WAITS)
