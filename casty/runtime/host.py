"""`Host`: what cells, contexts and refs need of their system: the event loop, mailboxes, counters, dead
letters.

It is the base class of `Registry`, so that those modules need not import the registry, which imports them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from casty.actor import Actor, ActorRef, Envelope, Mailbox, Operation, Supervision, System
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetter, DeadLetters
from casty.errors import ApplicationError, CastyError
from casty.runtime.mailbox import ASKS_MAX, Queue, maker_of
from casty.runtime.meter import Meter
from casty.runtime.no_await import refuse_await
from casty.runtime.tracing import Tracing

logger = logger_of(__name__)


class Host[C]:
    """One actor system, as its cells and refs see it. It belongs to the event loop of the first call.

    `Registry` is the only subclass. C stands for `Cell`, which this module does not import.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(
        self,
        system: System,
        *,
        mailbox: Mailbox,
        copy: Callable[[Any], Any] | None,
        dead_letters: DeadLetters,
        tracing: Tracing | None,
    ) -> None:
        self.system = system
        self.tracing = tracing
        self.is_closed = False
        self.is_checked = mailbox.size is not None or copy is not None
        """Whether to use `CheckedRef`: for bounded mailboxes, copied messages, and a loop in debug mode."""
        self.uids = itertools.count(1)
        """Numbers for actors without a name. Never used twice; in a cluster, not even after a restart."""
        self.dead_letters = dead_letters
        self.late_reply_count = 0
        self.refused = Counter[str]()
        """How many requests were refused, by reason."""
        self.meter: Meter | None = None
        """None while no collector wants the totals of the actors."""
        self.mailbox = mailbox
        """For actors whose class has none."""
        self.new_mailbox: Callable[[], Queue] = maker_of(mailbox)
        self.nested = 0
        """How many actor tasks are in their first step, each started inside the one before."""
        self.asks_until_pause = ASKS_MAX
        self._copy = copy
        self._is_bound = False
        self._exit: BaseException | None = None
        self._second_repliers: set[type[Actor[Any]]] = set()
        self._in_circles: set[type[Actor[Any]]] = set()

    async def spawn(
        self,
        actor: Callable[..., Actor[Any]],
        args: tuple[Any, ...],
        name: str | None,
        supervision: Supervision | None,
        kwargs: dict[str, Any],
        parent: C | None,
    ) -> ActorRef[Any]:
        """Starts an actor, as a child of `parent` unless that is None."""
        raise NotImplementedError

    def find(self, address: str) -> C | None:
        """The actor with that address, or None."""
        raise NotImplementedError

    def forget(self, cell: C) -> None:
        """Removes an actor that has stopped."""
        raise NotImplementedError

    def bind(self) -> None:
        """Binds the system to the running event loop. Raises RuntimeError if it belongs to another one."""
        if not self._is_bound:
            self._is_bound = True
            self.loop = asyncio.get_running_loop()
            self.is_checked |= self.loop.get_debug()
        self.check_loop()

    def check_loop(self) -> None:
        """Raises RuntimeError if another event loop than the system's own is running, or none."""
        if self._is_bound and (loop := running_loop()) is not self.loop:
            refuse_await(loop)
            raise RuntimeError(
                "an actor system was used outside the event loop and the thread it belongs to; another "
                "thread calls asyncio.run_coroutine_threadsafe(...)"
            )

    def copy(self, value: Any) -> Any:
        return value if self._copy is None else self._copy(value)

    def around(
        self, operation: Operation, ref: ActorRef[Any], message: object
    ) -> AbstractContextManager[object]:
        """What the interceptor does before and after the operation."""
        return nullcontext() if self.tracing is None else self.tracing.around(operation, ref, message)

    def exit_with(self, exc: BaseException) -> None:
        """Raises a KeyboardInterrupt or SystemExit of an actor from the event loop, as asyncio does.

        It is not raised here, because this may run inside the task of an asker. Open asks are answered first.
        """
        self._exit = exc
        self.loop.call_soon(self.raise_exit)

    def raise_exit(self) -> None:
        """Raises the pending exit. Only the event loop calls this."""
        if self._exit is not None:
            exc, self._exit = self._exit, None
            raise exc

    def refuse(self, address: str, envelope: Envelope, error: CastyError | ApplicationError) -> None:
        """Fails the ask with `error`. A message without an asker becomes a dead letter."""
        message, asker = envelope
        if asker is None:
            self.dead_letters.add(DeadLetter(message, address, self.system.node_id, str(error)))
        elif not asker.done():
            asker.fail(error)

    def number_actors_from(self, first: int) -> None:
        """Sets the number of the next actor without a name."""
        self.uids = itertools.count(first)

    def note_failure(self, kind: type) -> None:
        if self.meter is not None:
            self.meter.totals[kind].failures += 1

    def note_application_error(self, kind: type) -> None:
        if self.meter is not None:
            self.meter.totals[kind].application_errors += 1

    def on_node(self) -> str:
        return "" if self.system.node_id is None else f" on node {self.system.node_id}"

    def note_unwanted_reply(self, actor: ActorRef[Any], kind: type[Actor[Any]], *, is_second: bool) -> None:
        """Counts a late reply. Logs a second reply to one message, once for each actor class."""
        if not is_second:
            self.late_reply_count += 1
        elif kind not in self._second_repliers:
            self._second_repliers.add(kind)
            text = "actor %s replied twice to one message; the first reply counts, for all actors of class %s"
            logger.warning(text, actor, kind.__qualname__)

    def note_circle(self, kind: type[Actor[Any]], names: list[str]) -> None:
        """Logs that actors wait for each other, once for each class of the first one, whose mailbox is full."""
        if kind not in self._in_circles:
            self._in_circles.add(kind)
            text = (
                "the mailbox of actor %s%s is full, and the actors wait for each other: %s. So the message is "
                "accepted beyond the limit, here and for all actors of class %s"
            )
            circle = " for ".join([*names, names[0]])
            fields = {"node": self.system.node_id, "actor": names[0]}
            logger.warning(text, names[0], self.on_node(), circle, kind.__qualname__, extra=fields)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The caller's event loop; None if the caller's thread has none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
