"""`RaftLoop` decides when the Raft core steps, and hands each `Ready` to `RaftHost`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from casty.base.timer import Timer
from casty.raft.events import Event, Ready, Ticked
from casty.raft.node import Raft
from casty.raft.types import Millis


def millis(loop: asyncio.AbstractEventLoop) -> Millis:
    """The time of the event loop in the core's milliseconds."""
    return Millis(int(loop.time() * 1000))


class RaftLoop:
    """Steps the core through all events that were posted until then, usually once in a loop iteration.

    So all events that arrived together need one write, one fsync and one request for each peer. `perform`
    carries out the core's effects. If the core or `perform` raises, `failed` gets the exception, and the loop
    ends.
    """

    _loop: asyncio.AbstractEventLoop
    """Set by `open`."""

    def __init__(self, perform: Callable[[Ready], None], failed: Callable[[Exception], None]) -> None:
        self.raft: Raft | None = None
        """None if this node takes no part in Raft, before the start, and after Raft has ended."""
        self._perform = perform
        self._failed = failed
        self._inbox: deque[Event] = deque()
        self._timer = Timer(self._ring)
        self._is_due = False
        """The core is being stepped, or will be in the next loop iteration."""

    def open(self, raft: Raft) -> None:
        """Takes the core. Call `run` for its first step."""
        self.raft, self._loop = raft, asyncio.get_running_loop()

    def post(self, event: Event) -> None:
        """Adds an event for the next step. Does nothing without a core."""
        if self.raft is not None:
            self._inbox.append(event)
            if not self._is_due:
                self._run_soon()

    def post_now(self, event: Event) -> None:
        """Like `post`, but steps the core in this call, unless it will be stepped soon in any case.

        For an event that came alone, this saves a loop iteration.
        """
        if self.raft is not None:
            self._inbox.append(event)
            if not self._is_due:
                self.run()

    def run_after(self, work: Callable[[], None]) -> None:
        """Calls `work`. The events that it posts are stepped when it has ended, as by `post_now`."""
        was_due, self._is_due = self._is_due, True
        try:
            work()
        finally:
            self._is_due = was_due
            if self._inbox and not was_due:
                self.run()

    def run(self) -> None:
        """Steps the core now, and sets the timer to its next deadline."""
        self._is_due = True  # events that `perform` posts, such as a finished write, belong to this step
        try:
            has_more = self._step()
        except Exception as error:
            self.end()
            self._failed(error)
            return
        self._is_due = False
        if self.raft is not None:
            if has_more:
                self._run_soon()
            deadline = self.raft.deadline
            self._timer.set(self._loop, None if deadline is None else deadline / 1000)

    def _step(self) -> bool:
        """Returns whether the core must be stepped again for the next requests to nodes that are far behind."""
        inbox, now = self._inbox, millis(self._loop)
        has_more = False
        while (raft := self.raft) is not None:
            while inbox:
                raft.step(inbox.popleft(), now)
            ready = raft.ready()
            if ready is not None:
                has_more = ready.has_more
                self._perform(ready)
            if not inbox:
                break
        return has_more

    def _run_soon(self) -> None:
        self._is_due = True
        self._loop.call_soon(self.run)

    def end(self) -> None:
        """Ends the loop: the core is not stepped again."""
        self.raft = None
        self._inbox.clear()
        self._timer.cancel()

    def _ring(self) -> None:
        self.post_now(Ticked())
