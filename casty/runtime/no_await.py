"""`run_without_await` runs a coroutine that must end without waiting, and refuses all that needs the event
loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from types import CoroutineType
from typing import Final, NoReturn, cast

WAITS: Final = (
    "a replicated actor must not wait: its `receive` can use neither sleep, tasks nor the rest of asyncio. It "
    "asks other replicated actors through ctx.ref(name), and leaves all else to a job"
)


class _NoLoop:
    """Stands where the running event loop is expected. Every use of it is an error."""

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(WAITS)


_NO_LOOP: Final = cast("asyncio.AbstractEventLoop", _NoLoop())


def run_without_await(awaitable: Awaitable[object]) -> None:
    """Runs a coroutine to its end, or raises what it raises.

    If it awaits something that is not done, it is closed. Then, and if it uses the event loop, it ends with the
    same RuntimeError, whatever the state of the loop is.
    """
    if not isinstance(awaitable, CoroutineType):
        msg = f"`receive` must be async, and returned {type(awaitable).__qualname__}"
        raise TypeError(msg)
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(_NO_LOOP)
    try:
        for _ in awaitable.__await__():
            awaitable.close()  # its own code for cleaning up finds no loop either
            raise RuntimeError(WAITS)
    finally:
        asyncio._set_running_loop(loop)


def refuse_await(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raises the error of `run_without_await` if this is what its coroutine finds instead of a loop."""
    if loop is _NO_LOOP:
        raise RuntimeError(WAITS)
