"""Cancels the block that holds a lost lease, and recognizes that cancellation when it leaves the block.

`asyncio.timeout` cannot do this, because it goes by the task's count of cancellations alone. Code that
swallows a cancellation leaves that count too high for good (see `clear_stale_cancellation`). The timeout would
then let its own `CancelledError` escape, and end the holder's task in silence.
"""

import asyncio
from typing import Any


class Interruption:
    """The means to cancel one block of the current task, at most once."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a lease can only be held inside an asyncio task")
        self._task: asyncio.Task[Any] = task
        self._count_at_entry = self._count_at_request = task.cancelling()
        self._scheduled: asyncio.Handle | None = None
        self._has_cancelled = False
        self.is_closed = False

    def __repr__(self) -> str:
        return "<the lease was lost>"

    @property
    def is_requested(self) -> bool:
        return self._scheduled is not None

    def request(self) -> None:
        """Cancel the block in the next iteration of the event loop."""
        # The delay lets the task receive an earlier cancellation first. Ours would otherwise replace it.
        self._count_at_request = self._task.cancelling()
        self._scheduled = self._task.get_loop().call_soon(self._cancel)

    def _cancel(self) -> None:
        self._has_cancelled = True
        self._task.cancel(self)  # the message identifies our CancelledError

    def close(self, error: BaseException | None) -> bool:
        """Withdraw the request, and return whether it alone has caused `error`, with which the block exits."""
        self.is_closed = True
        if self._scheduled is not None:
            self._scheduled.cancel()
        if not self._has_cancelled:
            return False
        count = self._task.uncancel()
        if not isinstance(error, asyncio.CancelledError):
            return False
        return count <= self._count_at_entry or (count <= self._count_at_request and not _is_wanted(error))


def _is_wanted(error: BaseException | None) -> bool:
    """Return whether `error`, or one whose handling it has interrupted, is a cancellation that still stands.

    That is any cancellation but those of closed interruptions. The lease of an outer block may be lost too.
    """
    while error is not None:
        if isinstance(error, asyncio.CancelledError):
            source = error.args[0] if error.args else None
            if not (isinstance(source, Interruption) and source.is_closed):
                return True
        error = error.__context__
    return False
