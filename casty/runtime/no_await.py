"""Runs a replicated actor's coroutine synchronously, rejecting any attempt to suspend or use the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from traceback import walk_tb
from types import CoroutineType, FrameType
from typing import Final, NoReturn, cast

from casty.base.exceptions import text_of
from casty.errors import ApplicationError

WAITS: Final = (
    "a replicated actor must not wait: its `receive` cannot sleep, create tasks or otherwise use asyncio. "
    "Use ctx.ref(name) to ask other replicated actors, and a job for I/O or any other asynchronous work"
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
    except ApplicationError:
        raise
    except Exception as error:
        if _comes_from_waiting(error):
            raise RuntimeError(
                f"{WAITS} (the call failed with {type(error).__name__}: {text_of(error)})"
            ) from error
        raise
    finally:
        asyncio._set_running_loop(loop)


def _comes_from_waiting(error: BaseException) -> bool:
    """Return whether an error that does not say so was caused by an attempt to use asyncio.

    Many I/O libraries look up the current task before they touch the loop. There is none in `receive`, so each
    fails in its own obscure way, and may then wrap that error in another.
    """
    if _is_refusal(error):
        return False
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if _is_refusal(cause) or any(_needs_task(frame) for frame, _ in walk_tb(cause.__traceback__)):
            return True
        cause = cause.__cause__
    return False


def _is_refusal(error: BaseException) -> bool:
    return type(error) is RuntimeError and text_of(error) == WAITS


def _needs_task(frame: FrameType) -> bool:
    """Return whether a frame's code looks up the current task, or belongs to anyio, which httpx builds on."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package == "anyio" or "current_task" in frame.f_code.co_names


def refuse_await(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise RuntimeError if `loop` is the stand-in installed by `run_without_await`."""
    if loop is _NO_LOOP:
        raise RuntimeError(WAITS)
