"""Runs blocking calls in daemon threads.

The event loop's default executor is unsuitable because Python joins its threads at exit, so a hung disk or
DNS lookup would keep the process alive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from casty.base import platform


def run_in_thread[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Run `call` in a new thread and return a future for its outcome.

    Canceling the future discards the outcome but does not stop the thread.
    """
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
