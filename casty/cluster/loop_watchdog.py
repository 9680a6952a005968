"""`LoopWatchdog` logs what blocks the event loop. A blocked node sends no heartbeats, so it loses its
leadership."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from types import FrameType
from typing import Final, NamedTuple

from casty.base import platform
from casty.cluster.node.log_limiter import LogLimiter
from casty.cluster.raft_host.applier import Applier
from casty.runtime.cell import Cell

logger = logging.getLogger(__name__)


SECONDS_MIN: Final = 0.1
"""Shorter blocks are not worth a line, however often the node sends heartbeats."""


class Culprit(NamedTuple):
    """The code that blocked the loop."""

    owner: str
    """The actor or the callback; empty for other code."""
    place: str


class LoopWatchdog:
    """Looks from another thread whether the loop turns. Logs each actor and callback that blocks it for longer
    than two heartbeats."""

    def __init__(self, loop: asyncio.AbstractEventLoop, heartbeat: float, node: str) -> None:
        """`heartbeat` is the time between two heartbeats in seconds."""
        self._loop = loop
        self._seconds = max(heartbeat, SECONDS_MIN)
        self._node = node
        self._limiter = LogLimiter()
        self._thread_id = threading.get_ident()
        self._turned_at = time.monotonic()
        self._culprit: Culprit | None = None
        """What ran when the loop did not turn."""
        self._ended = platform.current().event()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begins to look. Called in the loop."""
        self._turn()
        platform.current().thread(self._look, "casty-watchdog").start()

    def end(self) -> None:
        """Ends the thread."""
        self._ended.set()
        if self._timer is not None:
            self._timer.cancel()

    def _turn(self) -> None:
        """Notes that the loop turns, and logs how long it did not."""
        now = time.monotonic()
        blocked, culprit = now - self._turned_at, self._culprit
        self._turned_at, self._culprit = now, None
        if blocked > 2 * self._seconds:
            self._log(blocked, culprit or Culprit("", "unknown code"), now)
        self._timer = self._loop.call_later(self._seconds, self._turn)

    def _log(self, seconds: float, culprit: Culprit, now: float) -> None:
        added = self._limiter.allow((culprit.owner,), "", now)
        if added is None:
            return
        if culprit.owner:
            text = f" by {culprit.owner} ({culprit.place}); run such work in a thread (to_thread)"
        else:
            text = f": the machine is overloaded, or code outside of actors takes too long ({culprit.place})"
        logger.warning("the event loop of node %s was blocked for %.2f s%s%s", self._node, seconds, text, added)

    def _look(self) -> None:
        while not self._ended.wait(self._seconds / 2):
            if self._culprit is None and time.monotonic() - self._turned_at > 1.5 * self._seconds:
                self._culprit = culprit_in(frames_of_threads().get(self._thread_id))


frames_of_threads = sys._current_frames  # pyright: ignore[reportPrivateUsage] (documented in the library reference)


def culprit_in(frame: FrameType | None) -> Culprit:
    """The actor or the callback whose code is running in that frame, and the line."""
    places: list[str] = []
    while frame is not None:
        owner = frame.f_locals.get("self") if frame.f_code.co_qualname in _CALLERS else None
        if isinstance(owner, Cell):
            return Culprit(f"actor {owner.ref}", places[-1] if places else "between two messages")
        if isinstance(owner, Applier):
            return Culprit("the apply callback", places[-1] if places else "between two commands")
        if frame.f_code.co_qualname != "TracedActor.receive":
            places.append(f"{frame.f_code.co_filename}:{frame.f_lineno}, {frame.f_code.co_qualname}")
        frame = frame.f_back
    return Culprit("", places[0] if places else "unknown code")


_CALLERS = frozenset({"Cell._run", "Cell._start", "Cell._finish", "Applier._apply_one"})
"""The functions that call the code of actors and callbacks."""
