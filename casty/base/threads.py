"""`run_in_thread` runs a call that may block for long in a thread of its own.

The loop's executor is not suitable: a process waits for its threads at exit, and a disk or a DNS lookup may
hang.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from casty.base import platform


def run_in_thread[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """A future with the result or exception of the call. If it is cancelled, the thread continues, and its
    result is dropped."""
    loop = asyncio.get_running_loop()
    outcome: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            result = call(*args, **kwargs)
        except BaseException as error:
            _notify_loop(loop, outcome.set_exception, outcome, error)
        else:
            _notify_loop(loop, outcome.set_result, outcome, result)

    platform.current().thread(run, "casty-call").start()
    return outcome


def _notify_loop[V](
    loop: asyncio.AbstractEventLoop, settle: Callable[[V], None], outcome: asyncio.Future[Any], value: V
) -> None:
    def settle_unless_cancelled() -> None:
        if not outcome.done():
            settle(value)

    try:
        loop.call_soon_threadsafe(settle_unless_cancelled)
    except RuntimeError:  # the loop is closed, so nothing waits for the result
        pass
