"""`SupervisedCell`: the cell of an actor with a strategy for its failures. It can restart the actor.

How a restart goes, in the actor's own task, so between two messages:

1. The open asks that the failed object has not answered fail, and its timers and watches end.
2. Its children stop, the youngest first, or are cancelled after `stop_timeout`. Then its `on_stop` is called.
3. After the pause a new object is made, with the arguments of `spawn`, and its `on_start` is called. If this
   fails, it counts as one more failure. This step is a notice, which comes before every message.

The messages wait meanwhile. The one that failed is not repeated. An actor that is stopping is restarted only if
it has messages left.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from casty.actor import Actor, Escalate, Restart, Resume, Stop, Supervision
from casty.base import platform
from casty.base.exceptions import EXIT_EXCEPTIONS, for_log, is_cancelled, is_torn_down, line_of, safe_exception
from casty.base.logs import logger_of
from casty.runtime.cell import Cell, stop_in_order
from casty.runtime.construction import give_context
from casty.runtime.context import MessageContext
from casty.runtime.hooks import ENDED, call_on_stop
from casty.runtime.host import Host
from casty.runtime.mailbox import remove_all
from casty.runtime.stop_report import Fault
from casty.runtime.timers import Tick

logger = logger_of(__name__)


class SupervisedCell(Cell):
    """Does what the strategy says when the actor fails and its `on_error` does not keep it."""

    __slots__ = ("_failures", "_make", "_strategy", "_values", "_wakeup")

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
        self._values = host.tracing.values() if host.tracing is not None else ()
        """The spawner's values of the context variables that travel."""
        self._failures: deque[float] | None = None
        """When the actor failed within the last `within` seconds."""
        self._wakeup: asyncio.Future[None] | None = None
        """Ends a pause early."""

    def close(self, *, drain: bool) -> None:
        super().close(drain=drain)
        self._end_pause()

    async def _is_kept(self, fault: Fault) -> bool:
        match self._strategy:
            case Resume():
                self._log(fault, "goes on")
                self._stop_report = None
                return True
            case Restart(siblings=siblings):
                for sibling in self.parent.children if siblings and self.parent is not None else ():
                    if isinstance(sibling, SupervisedCell) and sibling is not self:
                        sibling.restart_with(fault)
                return await self._restart(fault)
            case Escalate():
                if self.parent is not None and self.parent.has_work:
                    self.parent.notify(_fail_like_child, fault.error, is_strategy=True)
                return False
            case Stop():
                return False

    def _log(self, fault: Fault, outcome: str) -> None:
        text = "actor %s failed in %s and %s: %s"
        logger.error(text, self.ref, fault.where, outcome, line_of(fault.error), exc_info=for_log(fault.error))

    def restart_with(self, fault: Fault) -> None:
        """Restarts the actor after its current message, because a sibling has failed."""
        if self.has_work and isinstance(self._strategy, Restart):
            self.notify(self._restart_or_stop, fault, is_strategy=True)

    async def _restart_or_stop(self, fault: Fault) -> None:
        if not await self._restart(fault):
            self._report().add_cause(fault)
            self.close(drain=False)

    async def _restart(self, fault: Fault) -> bool:
        """Ends the actor's object, and lets a new one start before the next message.

        Returns False if the actor must stop: it failed too often, or is stopping and has no message left.
        """
        pause = self._next_pause(self.host.loop.time()) if self.has_work else None
        if pause is None:
            return False
        if self.host.meter is not None:
            self.host.meter.totals[self.kind].restarts += 1
        has_started = self.actor is not ENDED
        if has_started and not self.is_open:
            pause = 0.0  # the time for its messages is short
        self._log(fault, f"is restarted in {pause:.2g} s" if pause else "is restarted")
        was_open = self.is_open
        await self._end_object()
        if pause and self.has_work and self.is_open == was_open:
            await self._pause(pause)
        elif not has_started:
            await asyncio.sleep(0)  # so that starts that always fail do not block the event loop
        self._notices = None  # they were for the old object
        if self.has_work:
            self.notify(self._start_object, is_strategy=True)
        return True

    async def _start_object(self) -> None:
        tracing = self.host.tracing
        if tracing is not None:
            tracing.set_values(self._values)
        try:
            actor = self._make()
            give_context(actor, MessageContext(self, None))
            self.actor = actor if tracing is None else tracing.traced(actor, self.ref)
            await actor.on_start()
        except BaseException as raised:
            error = safe_exception(raised)
            self.actor = ENDED  # an object that did not start has no `on_stop`
            if self._ends_task(error):
                self._note_interruption(error, "on_start")
                raise
            await self._restart_or_stop(Fault(error, "on_start"))
        else:
            self._stop_report = None

    async def _end_object(self) -> None:
        """Ends the actor's object: its timers, watches, open asks, children and `on_stop`."""
        self._end_timers_and_watches()
        self._fail_deferred("was restarted")
        await self._stop_children()
        actor, self.actor = self.actor, ENDED
        try:
            await call_on_stop(actor)
        except BaseException as error:
            if self._ends_task(error):
                raise
            self._log(Fault(error, "on_stop"), "its restart goes on")
        self._end_timers_and_watches()  # `on_stop` may have made new ones
        await self._stop_children()

    def _end_timers_and_watches(self) -> None:
        if self.watches is not None:
            self.watches.end()
        if self.timers is not None:
            self.timers.end()
            if self._queue:
                remove_all(self._queue, lambda envelope: isinstance(envelope, Tick))

    async def _stop_children(self) -> None:
        """The time is limited, because a child may wait for an answer that only the new object can give."""
        if not self.children:
            return
        try:
            async with asyncio.timeout(self.actor.stop_timeout):
                await stop_in_order(self.children)
        except TimeoutError:
            left = ", ".join(str(child.ref) for child in self.children[::-1][:10])
            text = "actor %s is restarted; its children had not stopped in %g s and are cancelled: %s"
            logger.warning(text, self.ref, self.actor.stop_timeout, left)
            for child in self.children:
                child.kill()
            await stop_in_order(self.children)

    def _ends_task(self, error: BaseException) -> bool:
        return is_torn_down(error, self.task) or is_cancelled(error) or isinstance(error, EXIT_EXCEPTIONS)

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
        longest = min(strategy.delay * 2.0 ** min(len(failures) - 2, 64), strategy.max_delay)
        return longest * platform.current().random.uniform(0.5, 1.0)

    async def _pause(self, seconds: float) -> None:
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
