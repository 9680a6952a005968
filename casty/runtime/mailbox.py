"""`BoundedMailbox`: a mailbox that has a size. Other mailboxes are plain deques."""

from __future__ import annotations

import asyncio
import functools
from collections import deque
from collections.abc import Callable
from typing import Any

from casty.actor import Envelope, Mailbox, WhenFull
from casty.base.futures import resolve
from casty.runtime.deadlocks import Wait, Worker, circle_to_caller, note_wait

BATCH_SIZE = 128
"""How many messages an actor handles before it lets other tasks run. With half as many, small messages are
handled a tenth slower."""

ASKS_MAX = 256
"""How many asks may be answered at once before other tasks must run: about one millisecond of work."""

YIELD_SIZE = 1024
"""If more messages are queued, `send` lets other tasks run: a fast sender must not starve its receiver."""


class BoundedMailbox(deque[Envelope]):
    """Has room for `size` messages. Timers, and an actor that sends to itself, may exceed it.

    The message of a waiting sender is in the queue already, so messages keep the order of the `send` calls.
    """

    __slots__ = ("_waiting", "size", "when_full")

    def __init__(self, size: int, when_full: WhenFull) -> None:
        super().__init__()
        self.size = size
        self.when_full = when_full
        self._waiting: deque[asyncio.Future[None]] = deque()

    @property
    def is_full(self) -> bool:
        return len(self) >= self.size

    def popleft(self) -> Envelope:
        envelope = super().popleft()
        if self._waiting:
            self._let_in()
        return envelope

    async def wait_for_room(self, envelope: Envelope, owner: Worker) -> list[str]:
        """Waits until `envelope`, which is in the queue already, is within the limit.

        If the sender is cancelled while it waits, removes the envelope, unless the actor has just taken it.
        Does not wait if the actor waits for the sender, because there would never be room. Then it returns the
        names of the actors, each of which waits for the next.
        """
        if len(self) - len(self._waiting) <= self.size:
            return []
        room = Wait()
        note_wait(room, owner)
        self._waiting.append(room)
        try:
            circle = await circle_to_caller(owner.task) if owner.task is not None else []
            if circle and room in self._waiting:
                self._waiting.remove(room)
                room.set_result(None)
                return [task.get_name() for task in circle]
            await room
        except asyncio.CancelledError:
            if not room.done() or room.cancelled():
                if room in self._waiting:
                    self._waiting.remove(room)
                room.cancel()
                self._remove(envelope)
                self._let_in()
            raise
        return []

    def _let_in(self) -> None:
        while self._waiting and len(self) - len(self._waiting) < self.size:
            resolve(self._waiting.popleft(), None)

    def _remove(self, envelope: Any) -> None:
        # By identity, because an equal message may come from another sender.
        for place, other in enumerate(self):
            if other is envelope:
                self._remove_at(place)
                return

    def _remove_at(self, place: int) -> None:
        del self[place]


@functools.lru_cache
def maker_of(mailbox: Mailbox) -> Callable[[], deque[Envelope]]:
    """Makes mailboxes as described. Actors with equal descriptions share the function."""
    return deque if mailbox.size is None else functools.partial(BoundedMailbox, mailbox.size, mailbox.when_full)
