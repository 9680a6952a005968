"""The error that ended Raft on a node, and the interruption of the node's `async with` block by it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from casty.errors import StorageError
from casty.wire.error_text import text_of


class Failure:
    """The first error that ended Raft on this node; None while Raft runs. Listeners get it."""

    def __init__(self) -> None:
        self.error: StorageError | None = None
        self._listeners: list[Callable[[StorageError], None]] = []

    def listen(self, listener: Callable[[StorageError], None]) -> None:
        self._listeners.append(listener)

    def happen(self, error: StorageError) -> None:
        if self.error is None:
            self.error = error
            for listener in self._listeners:
                listener(error)

    def crash(self, what: str, error: BaseException) -> None:
        """Ends Raft after an exception of the disk or a bug. A stopped server is better than a wrong one."""
        if isinstance(error, StorageError):
            self.happen(error)
            return
        failure = StorageError(f"{what} has failed on this node: {text_of(error, repr)}")
        failure.__cause__ = error
        self.happen(failure)


async def to_the_end(shutdown: Callable[[], Awaitable[None]]) -> None:
    """Shuts down completely. A cancellation is raised only afterwards; otherwise sockets and locks would stay
    open."""
    try:
        await shutdown()
    except asyncio.CancelledError:
        await shutdown()
        raise


class CancelScope:
    """Cancels the body of an `async with` block from outside. Create it in the task that enters the block."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = asyncio.current_task()
        self._interrupted: asyncio.Task[Any] | None = None

    def interrupt(self) -> None:
        """Cancels the body of the block, unless the task is already leaving it."""
        if self._task is not None:
            self._interrupted = self._task
            self._task.cancel()

    async def leave(
        self, exc: BaseException | None, failure: Failure, shutdown: Callable[[], Awaitable[None]]
    ) -> None:
        """Shuts the node down. Raises the node's failure, unless the body has raised another error.

        `exc` is the exception of the body. A cancellation from elsewhere is raised again.
        """
        self._task = None
        interrupted = self._interrupted
        is_cancelled = interrupted is not None and interrupted.uncancel() > 0
        try:
            await to_the_end(shutdown)
        except asyncio.CancelledError:
            if interrupted is None or is_cancelled or exc is not None:
                raise
            # Otherwise it is the cancellation of `interrupt`, which came just after the end of the body.
        is_ours = interrupted is not None and not is_cancelled and isinstance(exc, asyncio.CancelledError)
        if failure.error is not None and (exc is None or is_ours):
            raise failure.error from None
