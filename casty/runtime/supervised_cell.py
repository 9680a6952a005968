"""`SupervisedCell`: the cell of an actor with a strategy for its failures. It can restart the actor.

How a restart goes, in the actor's own task, so between two messages:

1. The open asks that the failed object has not answered fail, and its timers end.
2. Its children stop, the youngest first. Then its `on_stop` is called.
3. After the pause a new object is made, with the arguments of `spawn`, and its `on_start` is called. If this
   fails, it counts as one more failure.

The messages wait meanwhile. The one that failed is not repeated.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Any

from casty.actor import Actor, Escalate, Restart, Resume, Stop, Supervision
from casty.base import platform
from casty.base.exceptions import ENDS_PROGRAM, for_log, is_cancelled, is_torn_down, line_of, safe_exception
from casty.runtime.cell import Cell, stop_in_order
from casty.runtime.construction import give_context
from casty.runtime.context import MessageContext
from casty.runtime.hooks import ENDED
from casty.runtime.host import Host
from casty.runtime.stop_report import Fault

logger = logging.getLogger(__name__)


class SupervisedCell(Cell):
    """Does what the strategy says when the actor fails and its `on_error` does not keep it."""

    __slots__ = ("_failures", "_make", "_strategy", "_wakeup")

    def __init__(
        self,
        host: Host[Cell],
        actor: Actor[Any],
        parent: Cell | None,
        strategy: Supervision,
        make: Callable[[], Actor[Any]],
    ) -> None:
        """`make` constructs another object like `actor`."""
        super().__init__(host, actor, parent)
        self._strategy = strategy
        self._make = make
        self._failures: deque[float] | None = None
        """When the actor failed within the last `within` seconds."""
        self._wakeup: asyncio.Future[None] | None = None
        """Ends a pause early."""

    def close(self, *, drain: bool) -> None:
        super().close(drain=drain)
        self._end_pause()

    async def _is_kept(self, fault: Fault) -> bool:
        if not self.is_open:
            return False
        match self._strategy:
            case Resume():
                text = "actor %s failed in %s and goes on: %s"
                logger.error(text, self.ref, fault.where, line_of(fault.error), exc_info=for_log(fault.error))
                is_kept = True
            case Restart(siblings=siblings):
                for sibling in self.parent.children if siblings and self.parent is not None else ():
                    if isinstance(sibling, SupervisedCell) and sibling is not self:
                        sibling.restart_with(fault)
                is_kept = await self._restart(fault)
            case Escalate():
                if self.parent is not None and self.parent.is_open:
                    self.parent.notify(_fail_like_child, fault.error)
                is_kept = False
            case Stop():
                is_kept = False
        if is_kept:
            self._stop_report = None
        return is_kept

    def restart_with(self, fault: Fault) -> None:
        """Restarts the actor after its current message, because a sibling has failed."""
        if self.is_open and isinstance(self._strategy, Restart):
            self.notify(self._restart_or_stop, fault)

    async def _restart_or_stop(self, fault: Fault) -> None:
        if self.is_open and not await self._restart(fault):
            self.close(drain=False)

    async def _restart(self, fault: Fault) -> bool:
        """Replaces the actor's object. Returns False if the actor must stop: it failed too often, or is to
        stop."""
        await self._end_object()
        while (pause := self._next_pause(self.host.loop.time())) is not None:
            after = f" in {pause:.2g} s" if pause else ""
            text = "actor %s failed in %s and is restarted%s: %s"
            logger.error(
                text, self.ref, fault.where, after, line_of(fault.error), exc_info=for_log(fault.error)
            )
            await self._pause(pause)
            if not self.is_open:
                return False
            try:
                actor = self._make()
                give_context(actor, MessageContext(self, None))
                tracing = self.host.tracing
                self.actor = actor if tracing is None else tracing.traced(actor, self.ref)
                await actor.on_start()
            except BaseException as raised:
                error = safe_exception(raised)
                if is_torn_down(error, self.task) or is_cancelled(error) or isinstance(error, ENDS_PROGRAM):
                    raise
                fault = Fault(error, "on_start")
                self.actor = ENDED  # an object that did not start has no `on_stop`
                await self._end_object()
            else:
                return self.is_open
        return False

    async def _end_object(self) -> None:
        """Ends the actor's object: its timers, open asks, children and `on_stop`."""
        for ending in (self.timers, self.watches):
            if ending is not None:
                ending.end()
        self._fail_deferred("was restarted")
        await stop_in_order(self.children)
        fatal = await self._call_on_stop()
        if fatal is not None:
            raise fatal
        if self._notices is not None:
            self._notices.clear()  # they were for this object

    def _next_pause(self, now: float) -> float | None:
        """Seconds until the next restart; None if there have been too many."""
        strategy = self._strategy
        assert isinstance(strategy, Restart), "no other strategy restarts an actor"
        failures = self._failures = self._failures or deque()
        while failures and failures[0] < now - strategy.within:
            failures.popleft()
        failures.append(now)
        if len(failures) > strategy.times:
            return None
        if len(failures) == 1:
            return 0.0
        longest = min(strategy.pause * 2.0 ** min(len(failures) - 2, 64), strategy.pause_max)
        return longest * platform.current().random.uniform(0.5, 1.0)

    async def _pause(self, seconds: float) -> None:
        if not seconds:
            return
        self._wakeup = self.host.loop.create_future()
        timer = self.host.loop.call_later(seconds, self._end_pause)
        try:
            await self._wakeup
        finally:
            timer.cancel()
            self._wakeup = None

    def _end_pause(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)


async def _fail_like_child(exc: BaseException) -> None:
    raise exc
