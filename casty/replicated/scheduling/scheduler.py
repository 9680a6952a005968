"""A cooperative, fair scheduler for all of a member's work on replicated actors.

Work is done in steps, such as one message, timer or query. A *source* is a function that performs one step
and returns whether it has more. Scheduling is round-robin on three levels: among the kinds of work, among the
client identities of each kind, and among the sources of each identity, which are its connections. A thousand
clients together thus get no more turns than the timers, and a client gains nothing by opening more connections.

A step cannot be preempted, so an identity that overruns its turn skips turns until the others have caught up.
This is deficit round-robin (Shreedhar and Varghese, 1995), with time as the cost.

Blocking the event loop would delay heartbeats, so work runs in short time slices, with other tasks in between.
A source whose step ran long is throttled for an equal time, which leaves half of the time to the others. If a
second source of the same identity does so meanwhile, the whole identity is throttled.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from casty.base.exceptions import for_log
from casty.base.futures import fail, resolve
from casty.base.logs import logger_of
from casty.base.timer import Timer
from casty.errors import StorageError
from casty.node.endpoint import Endpoint

logger = logger_of(__name__)

SLICE_SECONDS: Final = 0.01
"""The length of a time slice: a thirtieth of the default heartbeat interval."""

TURN_SECONDS: Final = 0.001
"""The length of one source's turn, chosen so that ten sources run in each slice."""

SLICE_STEPS = 1024
TURN_STEPS: Final = 64
"""Step limits for slices and turns. They matter in virtual time, where the clock stops while code runs."""

LONG_SECONDS: Final = 0.1
THROTTLE_SECONDS_MAX: Final = 1.0
IDLE_SECONDS: Final = 0.02
"""A source that overruns its turn by `LONG_SECONDS` is throttled for up to `THROTTLE_SECONDS_MAX`, or until
the scheduler has been idle for `IDLE_SECONDS`."""

type Step = Callable[[], bool]
"""Performs one step of work, if there is any, and returns whether there may be more."""

type Identity = str | Step
"""Whose share of the time a source uses: a client identity, or the source itself for the member's own work."""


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

    __hash__ = object.__hash__  # Enum.__hash__ is written in Python, and is slow


@dataclass(slots=True)
class _Share:
    """One identity's sources for one kind of work, in the order in which they will get their turns."""

    sources: OrderedDict[Step, None] = field(default_factory=OrderedDict[Step, None])
    debt_seconds: float = 0.0
    """The time by which the identity has overrun its turns, less the turns that it has skipped."""


class _Throttle(NamedTuple):
    kind: Kind
    identity: Identity
    end: float


class SliceObserver:
    """Receives the scheduler's time slice events. The default methods do nothing."""

    def slice_begins(self) -> None:
        """Called before the first step of a time slice."""

    def step_failed(self) -> None:
        """Called when a step raises an exception, which is a bug and may have left its work half done."""

    def slice_ends(self) -> None:
        """Called after the last step of a time slice."""


class Scheduler:
    """Runs sources of work round-robin, in time slices, until all are idle."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.last_traffic_time = 0.0
        """Approximately when work other than the compatibility check last ran, by the event loop's clock."""
        self._endpoint = endpoint
        self._shares: dict[Kind, OrderedDict[Identity, _Share]] = {kind: OrderedDict() for kind in Kind}
        self._turns: OrderedDict[Kind, None] = OrderedDict()
        """The kinds of work that are ready to run, in the order in which they will get their turns."""
        self._paused: set[Kind] = set()
        self._observers: list[SliceObserver] = []
        self._is_due = False
        self._throttled: dict[Step, _Throttle] = {}
        self._throttled_identities: dict[tuple[Kind, Identity], _Throttle] = {}
        self._throttle_timer = Timer(self._release_throttled)
        self._worked_at = 0.0

    def subscribe(self, observer: SliceObserver) -> None:
        self._observers.append(observer)

    def add(self, kind: Kind, step: Step, identity: Identity | None = None) -> None:
        """Schedule a source of work. If it is already queued, it keeps its position.

        Sources with the same `identity` divide one share of the time. A source without one has its own share.
        """
        if identity is None:
            identity = step
        if step in self._throttled:
            return
        if (kind, identity) in self._throttled_identities:
            self._throttled[step] = self._throttled_identities[kind, identity]
            return
        shares = self._shares[kind]
        if identity not in shares:
            shares[identity] = _Share()
        shares[identity].sources[step] = None
        if kind not in self._paused:
            self._turns[kind] = None
            self._wake()

    def pause(self, kinds: Iterable[Kind]) -> None:
        """Stop running the given kinds of work, with immediate effect even in the current slice."""
        for kind in kinds:
            self._paused.add(kind)
            self._turns.pop(kind, None)

    def resume(self, kinds: Iterable[Kind]) -> None:
        for kind in kinds:
            self._paused.discard(kind)
            if self._shares[kind]:
                self._turns[kind] = None
                self._wake()

    async def run[T](self, kind: Kind, work: Callable[[], T]) -> T:
        """Schedule `work` as a single step, and return its result."""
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
        time = self._endpoint.loop.time
        turns = self._turns
        end = time() + SLICE_SECONDS
        steps_left = SLICE_STEPS
        for observer in self._observers:
            observer.slice_begins()
        try:
            while turns and steps_left > 0 and (now := time()) < end:
                steps_left -= self._run_turn(next(iter(turns)), now + TURN_SECONDS)
        finally:  # also after a KeyboardInterrupt
            for observer in self._observers:
                # A damaged block has already stopped the node, but the other observers must still clean up.
                with contextlib.suppress(StorageError):
                    observer.slice_ends()
            self._is_due = False
        if self._throttled:
            self._worked_at = time()
            self._release_throttled()
        if turns:
            self._wake()

    def _release_throttled(self) -> None:
        loop = self._endpoint.loop
        now = loop.time()
        is_idle = now >= self._worked_at + IDLE_SECONDS
        for key, throttle in list(self._throttled_identities.items()):
            if is_idle or now >= throttle.end:
                del self._throttled_identities[key]
        for step, throttle in list(self._throttled.items()):
            if is_idle or now >= throttle.end:
                del self._throttled[step]
                self.add(throttle.kind, step, throttle.identity)
        if self._throttled:
            self._throttle_timer.set(loop, now + IDLE_SECONDS)
        else:
            self._throttle_timer.set(loop, None)

    def _run_turn(self, kind: Kind, end: float) -> int:
        """Give the next source of `kind` its turn, and return the number of steps that it ran."""
        if kind is not Kind.CHECK:
            self.last_traffic_time = end
        shares = self._shares[kind]
        identity, share = _next_share(shares)
        sources = share.sources
        time = self._endpoint.loop.time
        paused = self._paused
        step, _ = sources.popitem(last=False)
        steps = 1
        has_more = False
        try:
            while (has_more := step()) and steps < TURN_STEPS and time() < end and kind not in paused:
                steps += 1
        except Exception as error:
            has_more = False
            self._report(kind, error)
        finally:
            late = time() - end
            if late > LONG_SECONDS and kind is not Kind.RENEWALS:
                self._throttle(kind, identity, step, min(late, THROTTLE_SECONDS_MAX))
            elif has_more:
                sources[step] = None
            if late > 0:
                share.debt_seconds += min(late, LONG_SECONDS)
            if not sources:
                del shares[identity]
            # Remove and reinsert the kind to move it to the back of the rotation.
            self._turns.pop(kind, None)
            if shares and kind not in paused:
                self._turns[kind] = None
        return steps

    def _throttle(self, kind: Kind, identity: Identity, step: Step, seconds: float) -> None:
        """Suspend a source that has blocked the event loop, or its whole identity if it is not the first to.

        One faulty process should not hold up the others that use its certificate. But if only sources were
        throttled, the connections of one client could take turns at blocking the loop.
        """
        now = self._endpoint.loop.time()
        sources = self._shares[kind][identity].sources
        sources.pop(step, None)
        if not any(each.kind is kind and each.identity == identity for each in self._throttled.values()):
            self._throttled[step] = _Throttle(kind, identity, now + seconds)
            return
        throttle = _Throttle(kind, identity, now + 2 * seconds)  # the identity has run two long steps
        self._throttled_identities[kind, identity] = throttle
        self._throttled |= dict.fromkeys([*sources, step], throttle)
        sources.clear()

    def _report(self, kind: Kind, error: Exception) -> None:
        endpoint = self._endpoint
        suffix = endpoint.log_limiter.allow(("step", kind, type(error)), "", endpoint.loop.time())
        if suffix is not None and not isinstance(error, StorageError):  # the node has already reported that
            text = "a scheduler step for %s failed; this is a bug in Casty, please report it%s"
            logger.error(text, kind.name.lower(), suffix, exc_info=for_log(error))
        for observer in self._observers:
            observer.step_failed()


def _next_share(shares: OrderedDict[Identity, _Share]) -> tuple[Identity, _Share]:
    """Advance the rotation to the next identity that owes less than a turn, and return it with its share."""
    while True:
        identity = next(iter(shares))
        shares.move_to_end(identity)
        share = shares[identity]
        if share.debt_seconds < TURN_SECONDS:
            return identity, share
        share.debt_seconds -= TURN_SECONDS
