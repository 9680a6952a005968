"""Runs the scans that test whether stored records can be decoded, between a member's other work (ACTOR-96)."""

from __future__ import annotations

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

QUIET_SECONDS: Final = 1.0
"""A member has no traffic if it has neither served a request nor applied a batch for this long."""


class ScanRunner:
    """Runs scans of the store in short steps, so that the member keeps serving requests.

    A scan gets half of the event loop's time, or less than a tenth if it is a background scan on a busy member.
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
        view = View(self._store.data, self._store.time)
        steps = start(view)
        while self._store.data:
            seconds = await self._scheduler.run(Kind.CHECK, partial(self._run_turn, view, steps))
            if seconds is None:
                return
            if is_background and self._has_traffic():
                seconds *= THROTTLE_FACTOR
            await asyncio.sleep(seconds)  # a loop that never sleeps starves the disk thread of the GIL

    def _has_traffic(self) -> bool:
        now = self._node.loop.time()
        if self._store.revision != self._seen_revision:
            self._seen_revision = self._store.revision
            self._last_write_time = now
        return now < max(self._last_write_time, self._scheduler.last_traffic_time) + QUIET_SECONDS

    def _run_turn(self, view: View, steps: Iterator[None]) -> float | None:
        """Run a scan's next few steps. Return the seconds spent, or None if the scan is complete.

        The turn is kept short, because a message needs several passes of the scheduler and could wait for the
        scan in each.
        """
        time = self._node.loop.time
        began = time()
        view.refresh(self._store.data.uncached(), self._store.time)
        for number, _ in enumerate(steps, 1):
            if number == TURN_STEPS or time() >= began + TURN_SECONDS:
                return time() - began
        return None
