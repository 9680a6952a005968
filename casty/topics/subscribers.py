"""The backlog of one subscriber. A full one drops messages until it is empty, and then gets a `Gap`."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Final, NamedTuple, Self, override

from casty.runtime.cell import Cell
from casty.runtime.draining import Mark
from casty.runtime.message_types import Types

BACKLOG_BYTES: Final = 64 << 20

type Item = tuple[object, int]
"""An event, and its size in bytes. All subscribers share one such tuple."""


class Subscription(NamedTuple):
    topic: str
    accepted: Types
    name: str
    """The name under which the subscriber is present, or an empty string."""
    backlog: int


class Subscriber(ABC):
    """`on_caught_up` is called when the subscriber has read everything from before the dropped messages."""

    def __init__(self, subscription: Subscription, on_caught_up: Callable[[Subscriber], None]) -> None:
        self.topic = subscription.topic
        self.accepted = subscription.accepted
        self.name = subscription.name
        self.backlog = subscription.backlog
        self.is_behind = self.has_ended = False
        self.shown = frozenset[str]()
        """The names in the last `Presence`."""
        self._on_caught_up = on_caught_up
        self._bytes = 0

    @abstractmethod
    def offer(self, item: Item, *, force: bool = False) -> asyncio.Future[None] | None:
        """Queue an event unless the backlog is full. Return a future that the caller must resolve, if any."""

    def end(self) -> None:
        self.has_ended = True


class Stream(Subscriber):
    """The iterator of an `async for` loop."""

    def __init__(self, subscription: Subscription, on_caught_up: Callable[[Subscriber], None]) -> None:
        super().__init__(subscription, on_caught_up)
        self._items = deque[Item]()
        self._arrived: asyncio.Future[None] | None = None
        self._is_awaited = False

    @override
    def offer(self, item: Item, *, force: bool = False) -> asyncio.Future[None] | None:
        if (self.is_behind or len(self._items) >= self.backlog or self._bytes >= BACKLOG_BYTES) and not force:
            self.is_behind = True
            return None
        self._items.append(item)
        self._bytes += item[1]
        arrived, self._arrived = self._arrived, None
        return arrived

    @override
    def end(self) -> None:
        super().end()
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        while not self._items:
            if self.is_behind:
                self._on_caught_up(self)
            elif self.has_ended:
                raise StopAsyncIteration
            elif self._is_awaited:
                raise RuntimeError(
                    f"another task is reading this subscription to {self.topic!r}; subscribe twice"
                )
            else:
                self._arrived = asyncio.get_running_loop().create_future()
                self._is_awaited = True
                try:
                    await self._arrived
                finally:
                    self._is_awaited = False
        event, size = self._items.popleft()
        self._bytes -= size
        return event


class Inbox(Subscriber):
    """Delivers to an actor's mailbox, which serves as the backlog. The actors' scheduler wakes the actor."""

    def __init__(
        self, subscription: Subscription, on_caught_up: Callable[[Subscriber], None], cell: Cell
    ) -> None:
        super().__init__(subscription, on_caught_up)
        self._cell = cell
        self._sizes = deque[int]()
        """The sizes of the latest events. At most as many are unread as the mailbox has messages."""

    @override
    def offer(self, item: Item, *, force: bool = False) -> None:
        cell = self._cell
        if self.has_ended or not cell.is_open or (self.is_behind and not force):
            return
        queued = cell.queued
        while len(self._sizes) > queued:
            self._bytes -= self._sizes.popleft()
        if (queued >= self.backlog or self._bytes >= BACKLOG_BYTES) and not force:
            self.is_behind = True
            Mark(cell).reached.add_done_callback(lambda _: self._on_caught_up(self))
            return
        self._sizes.append(item[1])
        self._bytes += item[1]
        if cell.host.tracing is None:
            cell.post((item[0], None))
        else:  # otherwise, the actor would get the context variables of whoever has caused the event
            Context().run(cell.post, (item[0], None))
        if cell.host.receivers is not None:  # a shutdown waits for these actors
            cell.host.receivers[cell] = None
