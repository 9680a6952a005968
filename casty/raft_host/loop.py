"""Schedules the steps of the Raft core, and passes each step's output (a `Ready`) to `RaftHost`."""

import asyncio
from collections import deque
from collections.abc import Callable

from casty.base.timer import Timer
from casty.raft.events import Event, Ready, Ticked
from casty.raft.node import Raft
from casty.raft.types import Millis


def millis(loop: asyncio.AbstractEventLoop) -> Millis:
    """Return the event loop's time in milliseconds, the unit that the Raft core uses."""
    return Millis(int(loop.time() * 1000))


class RaftLoop:
    """Feeds queued events to the Raft core, usually once per event loop iteration.

    Batching lets events that arrive together share one write, one fsync and one request per peer. `perform`
    carries out the core's effects. If it or the core raises, the loop stops and passes the exception to
    `failed`.
    """

    _loop: asyncio.AbstractEventLoop
    """Set by `open`."""

    def __init__(self, perform: Callable[[Ready], None], failed: Callable[[Exception], None]) -> None:
        self.raft: Raft | None = None
        """The Raft core, or None on a non-member node, before startup and after Raft has stopped."""
        self._perform = perform
        self._failed = failed
        self._inbox: deque[Event] = deque()
        self._timer = Timer(self._ring)
        self._is_due = False
        """Whether a step is running or already scheduled."""

    def open(self, raft: Raft) -> None:
        """Attach the Raft core. Call `run` to take the first step."""
        self.raft = raft
        self._loop = asyncio.get_running_loop()

    def post(self, event: Event) -> None:
        """Queue an event for the next step, or drop it if Raft is not running."""
        if self.raft is not None:
            self._inbox.append(event)
            if not self._is_due:
                self._run_soon()

    def post_now(self, event: Event) -> None:
        """Queue an event and step the core immediately, unless a step is already scheduled.

        This saves an event loop iteration when there is nothing to batch the event with.
        """
        if self.raft is not None:
            self._inbox.append(event)
            if not self._is_due:
                self.run()

    def run_after(self, work: Callable[[], None]) -> None:
        """Call `work`, then process all the events it posted in a single step."""
        was_due = self._is_due
        self._is_due = True
        try:
            work()
        finally:
            self._is_due = was_due
            if self._inbox and not was_due:
                self.run()

    def run(self) -> None:
        """Step the core now, and set the timer for its next deadline."""
        self._is_due = True  # events that `perform` posts, such as a finished write, belong to this step
        try:
            has_more = self._step()
        except Exception as error:
            self.abort()
            self._failed(error)
            return
        self._is_due = False
        if self.raft is not None:
            if has_more:
                self._run_soon()
            deadline = self.raft.deadline
            if deadline is None:
                self._timer.set(self._loop, None)
            else:
                self._timer.set(self._loop, deadline / 1000)

    def _step(self) -> bool:
        """Process the queued events, and return whether lagging followers need another step."""
        inbox = self._inbox
        now = millis(self._loop)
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

    def abort(self) -> None:
        """Stop stepping the core and discard the queued events."""
        self.raft = None
        self._inbox.clear()
        self._timer.cancel()

    def _ring(self) -> None:
        self.post_now(Ticked())
