"""Long polling: parks a query until one of the keys that it read changes (spec REPLICA-11).

A change only moves the parked requests back to their callers' queues. The scheduler runs them later.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable
from math import inf

from casty.base.containers import OrderedSet
from casty.node.node import Node
from casty.replicated.protocol.requests import FeedRequest, ObserveRequest, RequestFrame
from casty.replicated.scheduling.request_queues import REQUEST_BYTES, Caller, QueuedFrame
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store.keys import ACTORS
from casty.replicated.store.state_machine import Store, Writes

WAIT_SECONDS = 10.0
"""The long-poll timeout, after which the caller asks again. This detects a partitioned member, and clears the
requests of observers that have gone away."""

type Keys = tuple[bytes, ...]


class Observers:
    """Holds long-polling requests, grouped by caller and by the store keys that they watch.

    A group is passed to the `wake` callback when one of its keys changes or its wait times out.
    """

    def __init__(
        self, node: Node, store: Store, scheduler: Scheduler, wake: Callable[[QueuedFrame], None]
    ) -> None:
        self._node = node
        self._scheduler = scheduler
        self._wake = wake
        self._frames: dict[tuple[Keys, Caller], QueuedFrame] = {}
        self._by_key = defaultdict[bytes, OrderedSet[QueuedFrame]](OrderedSet)
        self._by_age: OrderedDict[QueuedFrame, tuple[Keys, float]] = OrderedDict()
        """The watched keys and start time of each parked frame, oldest first."""
        self._all_changed_at = -inf
        """The loop time of the last snapshot or bulk deletion, which may have changed any key."""
        store.subscribe(self._on_writes)
        node.on_tick(self._tick)

    def add(self, keys: Keys, origin: QueuedFrame, request: ObserveRequest | FeedRequest) -> None:
        """Park a request from the frame `origin` until one of `keys` changes."""
        caller = origin.caller
        size = REQUEST_BYTES + sum([len(each) for each in request if type(each) is bytes])
        frame = self._frames.get((keys, caller))
        if frame is None:
            requests = RequestFrame(origin.requests.kind, b"", 0, [])
            frame = QueuedFrame(caller, requests, origin.usage, 0, origin.arrived, may_wait=False)
            self._frames[keys, caller] = frame
            self._by_age[frame] = keys, self._node.loop.time()
            for key in keys:
                self._by_key[key].add(frame)
            size += REQUEST_BYTES * (len(keys) - 1)
        frame.requests.items.append(request)
        frame.size += size
        frame.usage.add(size)

    def _on_writes(self, writes: Writes | None) -> None:
        if not self._by_key:
            return
        if writes is None or any(start.startswith(ACTORS) for start, _ in writes.ranges):
            self._all_changed_at = self._node.loop.time()
            self._scheduler.add(Kind.OBSERVERS, self._wake_oldest)
            return
        for key in [key for key in writes.keys if key in self._by_key]:
            for frame in list(self._by_key.get(key, ())):
                self._end_wait(frame)

    def _end_wait(self, frame: QueuedFrame) -> None:
        keys, _ = self._by_age.pop(frame)
        del self._frames[keys, frame.caller]
        for key in keys:
            self._by_key[key].discard(frame)
            if not self._by_key[key]:
                del self._by_key[key]
        self._wake(frame)

    def _tick(self) -> None:
        if self._by_age:
            self._scheduler.add(Kind.OBSERVERS, self._wake_oldest)

    def _wake_oldest(self) -> bool:
        if not self._by_age:
            return False
        frame, (_, since) = next(iter(self._by_age.items()))
        if since > max(self._all_changed_at, self._node.loop.time() - WAIT_SECONDS):
            return False
        self._end_wait(frame)
        return True
