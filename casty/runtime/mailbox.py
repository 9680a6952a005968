"""`BoundedMailbox`: a mailbox that has a size. Other mailboxes are plain deques."""

from __future__ import annotations

import asyncio
import functools
from collections import OrderedDict, deque
from collections.abc import Callable

from casty.actor import Envelope, Mailbox, WhenFull
from casty.base.futures import resolve
from casty.runtime.deadlocks import Room, Worker

BATCH_SIZE = 128
"""How many messages an actor handles before it lets other tasks run. With half as many, small messages are
handled a tenth slower."""

ASKS_MAX = 256
"""How many asks may be answered at once before other tasks must run: about one millisecond of work."""

YIELD_SIZE = 1024
"""If more messages are queued, `send` lets other tasks run: a fast sender must not starve its receiver."""

SWEEP_SIZE = 128
"""On average, `has_room` looks at no more messages than this."""


class BoundedMailbox(OrderedDict[int, Envelope]):
    """Has room for `size` messages. They are stored by `id`, because equal ones may come from two senders.

    Further messages are in the queue, too, so that all keep the order of the calls. They are *beyond* the limit
    until fewer than `size` are before them, and their senders wait so long. Later messages never delay them.
    """

    __slots__ = ("_beyond", "_sweep_in", "size", "when_full")

    def __init__(self, size: int | None, when_full: WhenFull) -> None:
        super().__init__()
        self.size = size
        self.when_full = when_full
        self._beyond: OrderedDict[int, Room | None] = OrderedDict()
        """The messages beyond the limit, each with the wait of its sender if there is one."""
        self._sweep_in = 0

    @property
    def is_full(self) -> bool:
        return self.size is not None and len(self) >= self.size

    def has_room(self) -> bool:
        """Whether there is room after the expired asks are removed. Other nodes do not withdraw theirs."""
        self._sweep_in -= SWEEP_SIZE
        if self._sweep_in <= 0:
            remove_all(self, lambda envelope: envelope[1] is not None and envelope[1].done())
            self._sweep_in = len(self)
        return not self.is_full

    def append(self, envelope: Envelope) -> None:
        if self.size is not None and len(self) >= self.size:  # `is_full`, without the call
            self._beyond[id(envelope)] = None
        self[id(envelope)] = envelope

    def popleft(self) -> Envelope:
        envelope = self[next(iter(self))]
        self.withdraw(envelope)
        return envelope

    def withdraw(self, envelope: Envelope) -> None:
        """Removes the message, if it is still here. The first one beyond the limit gets its room."""
        key = id(envelope)
        if self.pop(key, None) is not None and self._beyond:
            room = self._beyond.pop(key) if key in self._beyond else self._beyond.popitem(last=False)[1]
            if room is not None:
                resolve(room, [])

    async def wait_for_room(self, envelope: Envelope, owner: Worker) -> list[str]:
        """Waits until `envelope`, which is in the queue already, is within the limit.

        If the sender is cancelled while it waits, removes the envelope, unless the actor has just taken it.
        The wait ends if the actor waits for the sender, because there would never be room. Then it returns the
        names of the actors, each of which waits for the next.
        """
        if id(envelope) not in self._beyond:
            return []
        room = self._beyond[id(envelope)] = Room()
        try:
            return await room.wait(owner)
        except asyncio.CancelledError:
            if room.cancelled():
                self.withdraw(envelope)
            raise


type Queue = deque[Envelope] | BoundedMailbox


def remove_all(queue: Queue, is_unwanted: Callable[[Envelope], bool]) -> None:
    """Removes some messages. The others keep their order."""
    if isinstance(queue, BoundedMailbox):
        for envelope in list(filter(is_unwanted, queue.values())):
            queue.withdraw(envelope)
    else:
        wanted = [envelope for envelope in queue if not is_unwanted(envelope)]
        queue.clear()
        queue.extend(wanted)


@functools.lru_cache
def maker_of(mailbox: Mailbox) -> Callable[[], Queue]:
    """Makes mailboxes as described. Actors with equal descriptions share the function."""
    return deque if mailbox.size is None else functools.partial(BoundedMailbox, mailbox.size, mailbox.when_full)
