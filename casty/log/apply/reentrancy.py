"""The calls that depend on a running apply or snapshot callback, and the deadlocks among them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from casty.base.exceptions import is_cancelled, is_torn_down
from casty.errors import ReentrancyError
from casty.runtime.deadlocks import awaited_by, circle_to_caller

CALLBACK_SECONDS = 1.0
"""How long a task that a callback has started waits for that callback to return before it appends."""


class _Callback:
    """One run of a callback. The tasks that it starts find it in their context."""

    def __init__(self, calls: ReentrancyGuard) -> None:
        self.calls = calls
        self.over = asyncio.Event()


_callback: ContextVar[_Callback | None] = ContextVar("casty_callback", default=None)


class ReentrancyGuard:
    """Knows which task runs the callbacks, and which calls wait for their results."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None
        """The task that runs the callbacks."""
        self._is_idle = False
        """The task waits for entries, so no callback is running."""
        self._open: dict[asyncio.Future[Any], asyncio.Task[Any] | None] = {}
        """The results that depend on the running callback, each with the task that waits for it."""
        self._stuck: set[asyncio.Future[Any]] = set()
        """Those of them whose task the callback seemed to wait for at the last check."""

    def begin(self) -> None:
        """Notes that the current task runs the callbacks."""
        self._task = asyncio.current_task()

    @contextmanager
    def idle(self) -> Generator[None]:
        """The task of the callbacks waits in this block, and no callback runs."""
        self._is_idle = True
        yield
        self._is_idle = False

    def ends_task(self, error: BaseException) -> bool:
        """Whether this exception ends the task itself, and is not an error of the user's callback."""
        return is_cancelled(error) or is_torn_down(error, self._task)

    async def run_callback(self, awaitable: Awaitable[object]) -> object:
        """Runs a coroutine callback. Its context marks the tasks that it starts."""
        callback = _Callback(self)
        token = _callback.set(callback)
        try:
            return await awaitable
        finally:
            callback.over.set()
            _callback.reset(token)

    async def check_reentrancy(self, call: str) -> None:
        """Raises ReentrancyError in a callback, because the call would wait for that callback to return.

        It does the same in an actor that the callback has asked, directly or through others.
        """
        if self._task is None or self._is_idle:
            return
        self.check_not_in_callback(call)
        if await circle_to_caller(self._task):
            msg = f"an actor that a state machine callback waits for calls {call}, which waits for the callback"
            raise ReentrancyError(msg)

    def check_not_in_callback(self, call: str) -> None:
        """Raises ReentrancyError if a callback makes the call itself."""
        if self._task is not None and self._task is asyncio.current_task():
            msg = f"an apply or snapshot callback awaits {call}, which waits for the callback"
            raise ReentrancyError(msg)

    @contextmanager
    def waiting_for(self, result: asyncio.Future[Any]) -> Generator[None]:
        """In this block the current task waits for a result that depends on the running callback."""
        self._open[result] = asyncio.current_task()
        try:
            yield
        finally:
            del self._open[result]

    async def outcome[T](self, result: asyncio.Future[T]) -> T:
        """Waits for such a result."""
        with self.waiting_for(result):
            return await result

    def stuck_calls(self) -> list[asyncio.Future[Any]]:
        """The calls in a deadlock: the callback waits for their caller, and they wait for the callback.

        This happens if the callback began after the call, and then asked the actor that makes it. The callback
        may end by itself, for example by a timeout. So only calls that were already stuck at the last check are
        returned.
        """
        if self._task is None or not self._open:
            return []
        waited_for = awaited_by(self._task)
        before, self._stuck = self._stuck, {call for call, task in self._open.items() if task in waited_for}
        return [call for call in self._open if call in self._stuck & before and not call.done()]

    async def wait_for_parent_callback(self, call: str) -> None:
        """Waits until the callback that started the current task has returned, because it may wait for this
        task.

        Raises ReentrancyError if it does not return in time.
        """
        await self.check_reentrancy(call)
        within = _callback.get()
        if within is None or within.calls is not self or within.over.is_set():
            return
        try:
            async with asyncio.timeout(CALLBACK_SECONDS):
                await within.over.wait()
        except TimeoutError:
            msg = (
                f"a task that an apply or snapshot callback has started calls {call}, which waits for the "
                f"callback; that has not returned within {CALLBACK_SECONDS:g} s"
            )
            raise ReentrancyError(msg) from None
