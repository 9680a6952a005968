"""`Observers`: the queries that wait until their actor changes (spec REPLICA-11).

A change only moves the waiting requests back to the queues of their callers. The scheduler runs them later.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from casty.network.node import Node
from casty.replicated.callers import REQUEST_BYTES, Caller, OpenFrame
from casty.replicated.layout import ACTORS
from casty.replicated.scheduler import Kind, Scheduler
from casty.replicated.store import Store, Writes

WAIT_SECONDS = 10.0
"""How long a query waits for a change. Its caller then asks again. So a member that is cut off is noticed, and
the request of an observer that has gone does not stay."""


class Observers:
    """`wake` gets the requests of one caller for one actor, when the actor has changed or their time is
    over."""

    def __init__(
        self, node: Node, store: Store, scheduler: Scheduler, wake: Callable[[OpenFrame], None]
    ) -> None:
        self._node = node
        self._scheduler = scheduler
        self._wake = wake
        self._by_actor: dict[bytes, dict[Caller, OpenFrame]] = {}
        self._by_age: OrderedDict[OpenFrame, tuple[bytes, float]] = OrderedDict()
        """The key of the actor, and when the wait began."""
        self._all_changed_at = -inf
        """When any actor may have changed last."""
        store.subscribe(self._note_change)
        node.on_tick(self._tick)

    def add(self, key: bytes, origin: OpenFrame, item: Sequence[Any]) -> None:
        """Lets one request of that frame wait for the actor with this key."""
        caller, frames = origin.caller, self._by_actor.setdefault(key, {})
        if (frame := frames.get(caller)) is None:
            requests = origin.requests._replace(items=[])
            frame = frames[caller] = OpenFrame(caller, requests, 0, origin.arrived, may_wait=False)
            self._by_age[frame] = key, self._node.loop.time()
        _, _, message, context, _ = item
        size = REQUEST_BYTES + len(message) + len(context or b"")
        frame.requests.items.append(item)
        frame.size += size
        caller.hold(size)

    def _note_change(self, writes: Writes | None) -> None:
        if not self._by_actor:
            return
        if writes is None or any(start.startswith(ACTORS) for start, _ in writes.ranges):
            self._all_changed_at = self._node.loop.time()
            self._scheduler.add(Kind.OBSERVERS, self._wake_oldest)
            return
        for key in [key for key in writes.keys if key in self._by_actor]:
            for frame in self._by_actor.pop(key).values():
                del self._by_age[frame]
                self._wake(frame)

    def _tick(self) -> None:
        if self._by_age:
            self._scheduler.add(Kind.OBSERVERS, self._wake_oldest)

    def _wake_oldest(self) -> bool:
        if not self._by_age:
            return False
        frame, (key, since) = next(iter(self._by_age.items()))
        if since > max(self._all_changed_at, self._node.loop.time() - WAIT_SECONDS):
            return False
        del self._by_age[frame], self._by_actor[key][frame.caller]
        if not self._by_actor[key]:
            del self._by_actor[key]
        self._wake(frame)
        return True
