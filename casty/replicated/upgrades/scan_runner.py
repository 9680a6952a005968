"""Runs the scans that test whether stored records can be decoded, between a member's other work (ACTOR-96)."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from casty.node.node import Node
from casty.replicated.scheduling.scheduler import TURN_SECONDS, TURN_STEPS, Kind, Scheduler
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Store

THROTTLE_FACTOR: Final = 12
"""Under traffic, a background scan sleeps this many times as long as it works.

Waking up costs time too, so a factor of nine would take more than a tenth of a core.
"""

FOREGROUND_FACTOR: Final = 4
"""A scan that delays readiness works this many times as long as a background scan before it sleeps."""

QUIET_SECONDS: Final = 1.0
"""A member has no traffic if it has neither served a request nor applied a batch for this long."""


class _ScanView(View):
    """A live view of the store that keeps its small block cache from one turn of a scan to the next."""

    __slots__ = ("_source",)

    def __init__(self, store: Store) -> None:
        super().__init__(store.data.uncached(), store.time)
        self._source = store.data

    def follow(self, store: Store) -> None:
        """Catch up with the store's time, and with its map if a snapshot has replaced that."""
        data = self.data if store.data is self._source else store.data.uncached()
        self._source = store.data
        self.refresh(data, store.time)


class ScanRunner:
    """Runs scans of the store in short steps, so that the member keeps serving requests.

    A scan gets most of the event loop's time. A background scan gets half, or under a tenth on a busy member.
    """

    def __init__(self, node: Node, store: Store, scheduler: Scheduler) -> None:
        self._node = node
        self._store = store
        self._scheduler = scheduler
        self._seen_revision = b""
        self._last_write_time = 0.0

    async def run(self, start: Callable[[View], Iterator[None]], *, is_background: bool = False) -> None:
        """Run a scan of the store to completion, in short turns between the member's other work.

        Args:
            start: Takes a live view of the store, and returns a generator that performs the scan step by step.
            is_background: Whether to throttle the scan while the member has traffic.

        Raises:
            StorageError: A block of the store is damaged, which has also stopped the node.
        """
        view = _ScanView(self._store)
        steps = start(view)
        factor = 1 if is_background else FOREGROUND_FACTOR
        while self._store.data:
            seconds = await self._scheduler.run(Kind.CHECK, partial(self._run_turn, view, steps, factor))
            if seconds is None:
                return
            if is_background and self._has_traffic():
                seconds *= THROTTLE_FACTOR
            await asyncio.sleep(seconds / factor)  # a loop that never sleeps starves the disk thread of the GIL

    def _has_traffic(self) -> bool:
        now = self._node.loop.time()
        if self._store.revision != self._seen_revision:
            self._seen_revision = self._store.revision
            self._last_write_time = now
        return now < max(self._last_write_time, self._scheduler.last_traffic_time) + QUIET_SECONDS

    def _run_turn(self, view: _ScanView, steps: Iterator[None], factor: int) -> float | None:
        """Run a scan's next few steps. Return the seconds spent, or None if the scan is complete.

        The turn is kept short, because a message needs several passes of the scheduler and could wait for the
        scan in each.
        """
        time = self._node.loop.time
        began = time()
        view.follow(self._store)
        for number, _ in enumerate(steps, 1):
            if number == factor * TURN_STEPS or time() >= began + factor * TURN_SECONDS:
                return time() - began
        return None
