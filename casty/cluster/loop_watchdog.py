"""`LoopWatchdog` logs what blocks the event loop. A blocked node sends no heartbeats, so it loses its
leadership."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from types import FrameType
from typing import Final, NamedTuple

from casty.base import platform
from casty.base.histogram import Histogram
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.log.callback_applier import CallbackApplier
from casty.runtime.cell import Cell
from casty.runtime.tracing import TracedActor

logger = logger_of(__name__)


SECONDS_MIN: Final = 0.1
"""Shorter blocks are not worth a line, however often the node sends heartbeats."""


class Culprit(NamedTuple):
    """The code that blocked the loop."""

    owner: str
    """The actor or the callback; empty for other code."""
    place: str


class LoopWatchdog:
    """Looks from another thread whether the loop runs. Logs each actor and callback that blocks it for longer
    than two heartbeats."""

    def __init__(self, loop: asyncio.AbstractEventLoop, heartbeat: float, node: str, lag: Histogram) -> None:
        """`heartbeat` is the time between two heartbeats in seconds. `lag` gets how late each timer is."""
        self._lag = lag
        self._loop = loop
        self._seconds = max(heartbeat, SECONDS_MIN)
        self._node = node
        self._log = LimitedLogger(logger)
        self._thread_id = threading.get_ident()
        self._ran_at = time.monotonic()
        self._culprit: Culprit | None = None
        """What ran when the loop was blocked."""
        self._ended = platform.current().event()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begins to look. Called in the loop."""
        self._beat()
        platform.current().thread(self._look, "casty-watchdog").start()

    def end(self) -> None:
        """Ends the thread."""
        self._ended.set()
        if self._timer is not None:
            self._timer.cancel()

    def _beat(self) -> None:
        """Notes that the loop runs, and logs how long it did not."""
        now = time.monotonic()
        blocked, culprit = now - self._ran_at, self._culprit
        self._ran_at, self._culprit = now, None
        self._lag.observe(max(0.0, blocked - self._seconds))
        if blocked > 2 * self._seconds:
            self._warn(blocked, culprit or Culprit("", "unknown code"))
        self._timer = self._loop.call_later(self._seconds, self._beat)

    def _warn(self, seconds: float, culprit: Culprit) -> None:
        if culprit.owner:
            text = f" by {culprit.owner} ({culprit.place}); run such work in a thread (to_thread)"
        else:
            text = f": the machine is overloaded, or code outside of actors takes too long ({culprit.place})"
        self._log.warning(
            f"the event loop of node {self._node} was blocked for {seconds:.2f} s{text}", key=(culprit.owner,)
        )

    def _look(self) -> None:
        while not self._ended.wait(self._seconds / 2):
            if self._culprit is None and time.monotonic() - self._ran_at > 1.5 * self._seconds:
                self._culprit = culprit_in(frames_of_threads().get(self._thread_id))


frames_of_threads = sys._current_frames  # pyright: ignore[reportPrivateUsage] (documented in the library reference)


def culprit_in(frame: FrameType | None) -> Culprit:
    """The actor or the callback whose code is running in that frame, and the line."""
    places: list[str] = []
    while frame is not None:
        code = frame.f_code
        owner = frame.f_locals.get(code.co_varnames[0]) if code in _CALLERS else None
        if isinstance(owner, Cell):
            return Culprit(f"actor {owner.ref}", places[-1] if places else "between two messages")
        if isinstance(owner, CallbackApplier):
            return Culprit("the apply callback", places[-1] if places else "between two commands")
        if code is not TracedActor.receive.__code__:
            places.append(f"{code.co_filename}:{frame.f_lineno}, {code.co_qualname}")
        frame = frame.f_back
    return Culprit("", places[0] if places else "unknown code")


_CALLERS = frozenset(
    function.__code__
    for function in (Cell._run, Cell._start, Cell._finish, CallbackApplier._apply_value)  # pyright: ignore[reportPrivateUsage] (only their code)
)
"""The methods that call the code of actors and callbacks."""
