"""Tracks in-flight requests, such as asks, lookups and pings, and their deadlines. Pure."""

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from itertools import count

SWEEP_SIZE_MIN = 64
"""With fewer deadlines than this, those of answered requests are not removed."""


class PendingRequests[W]:
    """Open requests by number. Each waits for its answer on one connection, and ends with it (spec MSG-9).

    A number is never used twice, so a late or second answer matches no request (spec MSG-5).
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self.waiting: dict[int, tuple[Hashable, W]] = {}
        """The connection and the waiter of each open request."""
        # A heap. An answered request leaves its deadline here, because removing it at once would cost more.
        # `_sweep` removes these together, so the heap is at most about twice as long as necessary.
        self._deadlines: list[tuple[float, int]] = []
        self._sweep_size = SWEEP_SIZE_MIN

    def __len__(self) -> int:
        return len(self.waiting)

    def open(self, connection: Hashable, waiter: W, deadline: float | None = None) -> int:
        """Adds a request that is sent on this connection, and returns its number."""
        number = next(self._numbers)
        self.waiting[number] = (connection, waiter)
        if deadline is not None:
            heappush(self._deadlines, (deadline, number))
            if len(self._deadlines) > self._sweep_size:
                self._sweep()
        return number

    def close(self, connection: Hashable, number: int) -> W | None:
        """Removes a request and returns its waiter; None if it is not open on this connection."""
        found = self.waiting.get(number)
        if found is None or found[0] is not connection:
            return None
        del self.waiting[number]
        return found[1]

    def overdue(self, now: float) -> list[W]:
        """Removes the requests whose deadline has passed, and returns their waiters."""
        waiters: list[W] = []
        while self._deadlines and self._deadlines[0][0] <= now:
            found = self.waiting.pop(heappop(self._deadlines)[1], None)
            if found is not None:
                waiters.append(found[1])
        return waiters

    def next_deadline(self) -> float | None:
        """The earliest deadline of an open request; None if there is none."""
        while self._deadlines and self._deadlines[0][1] not in self.waiting:
            heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def lost(self, connection: Hashable) -> list[W]:
        """Removes the requests of a connection that has ended, and returns their waiters."""
        numbers = [number for number, (where, _) in self.waiting.items() if where is connection]
        return [self.waiting.pop(number)[1] for number in numbers]

    def drain(self) -> list[W]:
        """Removes all requests, and returns their waiters."""
        waiters = [waiter for _, waiter in self.waiting.values()]
        self.waiting.clear()
        self._deadlines.clear()
        return waiters

    def _sweep(self) -> None:
        self._deadlines = [entry for entry in self._deadlines if entry[1] in self.waiting]
        heapify(self._deadlines)
        self._sweep_size = max(SWEEP_SIZE_MIN, 2 * len(self._deadlines))
