"""`Scheduler` shares the time of a member between all work for replicated actors.

How it works. Work comes in steps: one message, one timer, one query. A source of work is a function that does
one step, and returns whether it has more. The kinds of work take turns, and so do the sources of each kind. So
a thousand clients together get no more turns than the timers, and one client gets no more than another.

What must never happen: work blocks the event loop, so that heartbeats are late. All work runs in time slices,
and other tasks run between two slices. A source whose step has taken long then rests for as long, so the others
keep half of the time.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final

from casty.base.exceptions import for_log
from casty.base.futures import fail, resolve
from casty.base.logs import logger_of
from casty.base.timer import Timer
from casty.network.endpoint import Endpoint

logger = logger_of(__name__)

SLICE_SECONDS: Final = 0.01
"""A thirtieth of the default interval between heartbeats."""

TURN_SECONDS: Final = 0.001
"""So ten sources get a turn in each slice."""

SLICE_STEPS = 1024
TURN_STEPS: Final = 64
"""These limits end slices and turns in virtual time, which stands still while code runs."""

LONG_SECONDS: Final = 0.1
THROTTLE_SECONDS_MAX: Final = 1.0
IDLE_SECONDS: Final = 0.02
"""A source rests after such a long turn, at most so long, or until there was no other work for this time."""

type Step = Callable[[], bool]
"""Does one step of its work, if there is one. Returns whether there may be more."""


class Kind(Enum):
    RENEWALS = auto()
    CLIENTS = auto()
    TIMERS = auto()
    OUTBOX = auto()
    BACKGROUND = auto()
    QUERIES = auto()
    OBSERVERS = auto()
    FEEDS = auto()
    CHECK = auto()

    __hash__ = object.__hash__  # that of Enum is written in Python, and is slow


class SliceObserver:
    """Hears of each time slice. The default methods do nothing."""

    def slice_begins(self) -> None:
        """Called before the first step."""

    def step_failed(self) -> None:
        """Called if a step has raised, which is a bug. It may have done half of its work."""

    def slice_ends(self) -> None:
        """Called after the last step."""


class Scheduler:
    """Runs sources of work until they have none."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._sources: dict[Kind, OrderedDict[Step, None]] = {kind: OrderedDict() for kind in Kind}
        self._turns: OrderedDict[Kind, None] = OrderedDict()
        """The kinds that have work and are not paused, the next one first."""
        self._paused: set[Kind] = set()
        self._observers: list[SliceObserver] = []
        self._is_due = False
        self._throttled: dict[Step, tuple[Kind, float]] = {}
        self._throttle_timer = Timer(self._release_throttled)
        self._worked_at = 0.0

    def subscribe(self, observer: SliceObserver) -> None:
        self._observers.append(observer)

    def add(self, kind: Kind, step: Step) -> None:
        """Notes that a source has work. It keeps its place if it is known already."""
        if step in self._throttled:
            return
        self._sources[kind][step] = None
        if kind not in self._paused:
            self._turns[kind] = None
            self._wake()

    def pause(self, kinds: Iterable[Kind]) -> None:
        """Runs no further step of these kinds, also in the present slice."""
        for kind in kinds:
            self._paused.add(kind)
            self._turns.pop(kind, None)

    def resume(self, kinds: Iterable[Kind]) -> None:
        for kind in kinds:
            self._paused.discard(kind)
            if self._sources[kind]:
                self._turns[kind] = None
                self._wake()

    async def run[T](self, kind: Kind, work: Callable[[], T]) -> T:
        """Calls the function as one step, and returns its result."""
        result: asyncio.Future[T] = self._endpoint.loop.create_future()

        def step() -> bool:
            try:
                resolve(result, work())
            except Exception as error:
                fail(result, error)
            return False

        self.add(kind, step)
        return await result

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._endpoint.loop.call_soon(self._run_slice)

    def _run_slice(self) -> None:
        time, turns = self._endpoint.loop.time, self._turns
        end, steps_left = time() + SLICE_SECONDS, SLICE_STEPS
        for observer in self._observers:
            observer.slice_begins()
        try:
            while turns and steps_left > 0 and (now := time()) < end:
                steps_left -= self._run_turn(next(iter(turns)), now + TURN_SECONDS)
        finally:  # also after a KeyboardInterrupt
            for observer in self._observers:
                observer.slice_ends()
            self._is_due = False
        if self._throttled:
            self._worked_at = time()
            self._release_throttled()
        if turns:
            self._wake()

    def _release_throttled(self) -> None:
        now = (loop := self._endpoint.loop).time()
        for step, (kind, end) in list(self._throttled.items()):
            if now >= min(end, self._worked_at + IDLE_SECONDS):
                del self._throttled[step]
                self.add(kind, step)
        self._throttle_timer.set(loop, now + IDLE_SECONDS if self._throttled else None)

    def _run_turn(self, kind: Kind, end: float) -> int:
        """Runs the next source of this kind, and returns the number of its steps."""
        sources = self._sources[kind]
        time = self._endpoint.loop.time
        paused = self._paused
        step, _ = sources.popitem(last=False)
        steps, has_more = 1, False
        try:
            while (has_more := step()) and steps < TURN_STEPS and time() < end and kind not in paused:
                steps += 1
        except Exception as error:
            has_more = False
            self._report(kind, error)
        finally:
            if (late := time() - end) > LONG_SECONDS and kind is not Kind.RENEWALS:
                sources.pop(step, None)
                self._throttled[step] = kind, end + late + min(late, THROTTLE_SECONDS_MAX)
            elif has_more:
                sources[step] = None
            self._turns.pop(kind, None)
            if sources and kind not in paused:
                self._turns[kind] = None
        return steps

    def _report(self, kind: Kind, error: Exception) -> None:
        endpoint = self._endpoint
        suffix = endpoint.log_limiter.allow(("step", kind, type(error)), "", endpoint.loop.time())
        if suffix is not None:
            text = "a step of the work for %s has failed, which is a bug of Casty%s"
            logger.error(text, kind.name.lower(), suffix, exc_info=for_log(error))
        for observer in self._observers:
            observer.step_failed()
