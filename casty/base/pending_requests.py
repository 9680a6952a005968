"""Tracks in-flight requests, such as asks, lookups and pings, and their deadlines. Pure."""

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from itertools import count

SWEEP_SIZE_MIN = 64
"""Minimum heap size at which the deadlines of completed requests are purged."""


class PendingRequests[W]:
    """In-flight requests by number, each tied to the connection it was sent on (spec MSG-9).

    Numbers are never reused, so a late or duplicate response matches no request (spec MSG-5).
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self.waiting: dict[int, tuple[Hashable, W]] = {}
        """Maps each request number to its connection and waiter."""
        # A heap with lazy deletion. `_sweep` purges completed requests in bulk, which keeps the heap
        # within about twice its necessary size.
        self._deadlines: list[tuple[float, int]] = []
        self._sweep_size = SWEEP_SIZE_MIN

    def __len__(self) -> int:
        return len(self.waiting)

    def open(self, connection: Hashable, waiter: W, deadline: float | None = None) -> int:
        """Register a request sent on `connection`, and return its number."""
        number = next(self._numbers)
        self.waiting[number] = (connection, waiter)
        if deadline is not None:
            heappush(self._deadlines, (deadline, number))
            if len(self._deadlines) > self._sweep_size:
                self._sweep()
        return number

    def close(self, connection: Hashable, number: int) -> W | None:
        """Remove a request and return its waiter, or None if it is not pending on `connection`."""
        found = self.waiting.get(number)
        if found is None or found[0] is not connection:
            return None
        del self.waiting[number]
        return found[1]

    def overdue(self, now: float) -> list[W]:
        """Remove the requests whose deadline has passed, and return their waiters."""
        waiters: list[W] = []
        while self._deadlines and self._deadlines[0][0] <= now:
            found = self.waiting.pop(heappop(self._deadlines)[1], None)
            if found is not None:
                waiters.append(found[1])
        return waiters

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of any pending request, or None."""
        while self._deadlines and self._deadlines[0][1] not in self.waiting:
            heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def lost(self, connection: Hashable) -> list[W]:
        """Remove the requests of a closed connection, and return their waiters."""
        numbers = [number for number, (where, _) in self.waiting.items() if where is connection]
        return [self.waiting.pop(number)[1] for number in numbers]

    def drain(self) -> list[W]:
        """Remove all requests, and return their waiters."""
        waiters = [waiter for _, waiter in self.waiting.values()]
        self.waiting.clear()
        self._deadlines.clear()
        return waiters

    def _sweep(self) -> None:
        self._deadlines = [entry for entry in self._deadlines if entry[1] in self.waiting]
        heapify(self._deadlines)
        self._sweep_size = max(SWEEP_SIZE_MIN, 2 * len(self._deadlines))
