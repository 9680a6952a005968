"""The subscribers of one system, by topic."""

import asyncio
import gc
import sys
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from typing import Final, Literal

from casty.base.futures import raise_after_yield
from casty.errors import OverloadedError, SystemStoppedError
from casty.runtime.cell import Cell
from casty.runtime.registry import Registry
from casty.topics.events import Gap, Presence, Reason
from casty.topics.subscribers import Inbox, Item, Subscriber

NAMES_MAX = 200_000
"""The limit on a system's distinct pairs of a topic and a name. Every other node keeps a copy of them."""

PRESENCE_SECONDS: Final = 0.1
"""Changes of presence are collected for this long. Otherwise, n arrivals would cause n * n events."""

_WAKE_MAX: Final = 1024
"""The number of readers that one event, or one iteration of the loop, wakes."""

_BURST: Final = 32
"""`publish` yields after this many messages. Otherwise, even a fast subscriber would fall behind."""


@dataclass(slots=True)
class Audience:
    """The local subscribers of one topic."""

    names: Counter[str] = field(default_factory=Counter[str])
    subscribers: dict[Subscriber, None] = field(default_factory=dict[Subscriber, None])
    shown: frozenset[str] = frozenset()
    """The names in the latest `Presence` that any subscriber was given."""
    announced: asyncio.Future[None] | None = None
    """Done once the other nodes send this topic's messages, or a gap is certain to follow."""


class Hub:
    """Keeps a system's subscriptions to topics, and delivers each message to their subscribers.

    A local `ActorSystem` uses this class. A node uses the subclass `LinkedHub`, which adds the other nodes.
    """

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.audiences: dict[str, Audience] = {}
        self.inboxes: dict[Cell, dict[str, Inbox]] = {}
        self.is_closed = False
        self._name_count = self._published_count = 0
        self._changed: dict[str, None] = {}
        self._to_wake = deque[asyncio.Future[None]]()

    async def ready(self) -> None:
        """Wait until the hub can be used. Raise SystemStoppedError after the shutdown."""
        self.registry.bind()
        if self.is_closed:
            await raise_after_yield(SystemStoppedError("the actor system has been shut down, with its topics"))

    def announce(self, op: Literal["join", "leave"], topic: str, name: str) -> None:
        """Tell the other nodes of a change in this one's subscriptions."""

    def confirm(self, topic: str) -> asyncio.Future[None] | None:
        """Return the future for `Audience.announced`, or None if no other node is involved."""
        return None

    def remote_names(self, topic: str) -> Iterable[set[str]]:
        return ()

    async def publish(self, topic: str, message: object) -> None:
        await self.ready()
        parts = [each for each in gc.get_referents(message) if not isinstance(each, type)]  # fields or items
        self.deliver(topic, self.registry.copy(message), sum(map(sys.getsizeof, [message, *parts])))
        await self.pace()

    async def pace(self) -> None:
        self._published_count += 1
        if not self._published_count % _BURST or self.registry.budget.is_spent():
            await asyncio.sleep(0)

    def deliver(self, topic: str, message: object, size: int) -> None:
        if (audience := self.audiences.get(topic)) is not None:
            item = message, size
            self._wake(
                [
                    each.offer(item if isinstance(message, each.accepted) else self._gap(topic, "unreadable"))
                    for each in audience.subscribers
                ]
            )

    def report_gap(self, topics: Iterable[str], reason: Reason) -> None:
        readers: list[asyncio.Future[None] | None] = []
        for topic in filter(self.audiences.__contains__, topics):
            subscribers = self.audiences[topic].subscribers
            item = self._gap(topic, reason, len(subscribers))
            readers += [each.offer(item) for each in subscribers]
        self._wake(readers)

    def _gap(self, topic: str, reason: Reason, count: int = 1) -> Item:
        self.registry.topic_gaps[reason] += count
        return Gap(topic, reason), 0

    def catch_up(self, subscriber: Subscriber) -> None:
        """Give a subscriber that has dropped messages its gap, and the presence that it may have missed."""
        subscriber.is_behind = False
        subscriber.offer(self._gap(subscriber.topic, "slow"), force=True)
        self._show_first(subscriber)

    def _wake(self, readers: list[asyncio.Future[None] | None]) -> None:
        """Wake the first readers now, and the rest later. All at once could hold up heartbeats for seconds."""
        is_idle = not self._to_wake
        self._to_wake += filter(None, readers)
        if is_idle and self._to_wake:
            self._wake_some()

    def _wake_some(self) -> None:
        for _ in range(min(len(self._to_wake), _WAKE_MAX)):
            if not (reader := self._to_wake.popleft()).done():
                reader.set_result(None)
        if self._to_wake:
            self.registry.loop.call_soon(self._wake_some)

    async def add(self, subscriber: Subscriber) -> None:
        await self.ready()
        topic = subscriber.topic
        audience = self.audiences.get(topic) or Audience()
        if subscriber.name not in audience.names and self._name_count >= NAMES_MAX:
            problem = f"cannot subscribe to {topic!r}: this system already has {NAMES_MAX:,} pairs of a topic"
            advice = "end some subscriptions, or spread them over more nodes"
            await raise_after_yield(OverloadedError(f"{problem} and a name; {advice}"))
        is_first = not audience.names
        self.audiences[topic] = audience
        self._count(audience, subscriber, +1)
        try:
            if is_first:
                audience.announced = self.confirm(topic)
            if audience.announced is not None and not audience.announced.done():
                await asyncio.shield(audience.announced)
            # Subscribers that arrive together share one set of names. A set for each would hold n * n in all.
            earlier = audience.shown
            await (asyncio.sleep(0) if subscriber.name else self.registry.checkpoint())
            await self.ready()
        except BaseException:
            self.remove(subscriber)
            raise
        audience.subscribers[subscriber] = None
        self._show_first(subscriber, None if audience.shown is earlier else audience.shown)

    def remove(self, subscriber: Subscriber) -> None:
        subscriber.end()
        audience = self.audiences[subscriber.topic]
        audience.subscribers.pop(subscriber, None)
        self._count(audience, subscriber, -1)

    def _count(self, audience: Audience, subscriber: Subscriber, change: Literal[1, -1]) -> None:
        topic, name = subscriber.topic, subscriber.name
        before = audience.names[name]
        audience.names[name] += change
        if not audience.names[name]:
            del audience.names[name]
        if not before or name not in audience.names:
            self._name_count += change
            self.announce("leave" if before else "join", topic, name)
            self.presence_changed(topic, [name])
        if not audience.names:
            del self.audiences[topic]

    def present(self, topic: str) -> frozenset[str]:
        here = self.audiences[topic].names if topic in self.audiences else ()
        return frozenset(here).union(*self.remote_names(topic)) - {""}

    def presence_changed(self, topic: str, names: Iterable[str]) -> None:
        if topic in self.audiences and any(names) and not self.is_closed:
            if not self._changed:
                self.registry.loop.call_later(PRESENCE_SECONDS, self._show_changes)
            self._changed[topic] = None

    def _show_first(self, subscriber: Subscriber, names: frozenset[str] | None = None) -> None:
        if subscriber.name and not subscriber.has_ended:
            names = names or self.present(subscriber.topic)
            subscriber.shown = self.audiences[subscriber.topic].shown = names
            subscriber.offer((Presence(subscriber.topic, names), sys.getsizeof(names)), force=True)

    def _show_changes(self) -> None:
        changed, self._changed = self._changed, {}
        readers: list[asyncio.Future[None] | None] = []
        for topic in filter(self.audiences.__contains__, changed):
            names = self.audiences[topic].shown = self.present(topic)
            item = Presence(topic, names), sys.getsizeof(names)
            differs = cache(names.__ne__)  # most subscribers were shown the same set, which may be large
            for each in self.audiences[topic].subscribers:
                if each.name and differs(each.shown):
                    readers.append(each.offer(item))
                each.shown = names
        self._wake(readers)

    async def close(self) -> None:
        """End all subscriptions. Each `async for` loop still reads its queued events, and then finishes."""
        self.is_closed = True
        for audience in self.audiences.values():
            for each in audience.subscribers:
                each.end()
            audience.subscribers.clear()  # or they would get a gap for each connection that this node closes
