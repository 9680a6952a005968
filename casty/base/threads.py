"""Runs blocking calls in daemon threads.

The event loop's default executor is unsuitable because Python joins its threads at exit, so a hung disk or
DNS lookup would keep the process alive.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue

from casty.base import platform


def run_in_thread[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Run `call` in a new thread and return a future for its outcome.

    Canceling the future discards the outcome but does not stop the thread.
    """
    outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    platform.current().thread(partial(_run, partial(call, *args, **kwargs), outcome), "casty-call").start()
    return outcome


class CallThread:
    """Runs short, frequent calls in order in one thread, because starting a thread would cost more."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = platform.current().queue()
        platform.current().thread(self._serve, name).start()

    def run[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Queue `call` and return a future for its outcome."""
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put(partial(_run, call, outcome))
        return outcome

    def stop(self) -> None:
        """Let the thread exit after the queued calls."""
        self._calls.put(None)

    def _serve(self) -> None:
        for call in iter(self._calls.get, None):
            call()


def _run[T](call: Callable[[], T], outcome: asyncio.Future[T]) -> None:
    try:
        result = call()
    except BaseException as error:
        _settle_soon(outcome, outcome.set_exception, error)
    else:
        _settle_soon(outcome, outcome.set_result, result)


def _settle_soon[T, V](outcome: asyncio.Future[T], settle: Callable[[V], None], value: V) -> None:
    def settle_unless_cancelled() -> None:
        if not outcome.done():
            settle(value)

    try:
        outcome.get_loop().call_soon_threadsafe(settle_unless_cancelled)
    except RuntimeError:  # the loop is closed, so nothing waits for the result
        pass
