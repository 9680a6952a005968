"""The virtual-time event queue. Times are whole milliseconds, and ties run in insertion order."""

from collections.abc import Callable
from heapq import heappop, heappush


class Schedule:
    """A discrete-event scheduler whose clock jumps straight from one event to the next."""

    __slots__ = ("_due", "_times", "now")

    def __init__(self) -> None:
        self.now = 0
        self._times: list[int] = []
        """A heap of the keys of `_due`. Numbers are faster to compare than whole events."""
        self._due: dict[int, list[tuple[Callable[..., None], tuple[object, ...]]]] = {}

    def after(self, delay: int, act: Callable[..., None], *arguments: object) -> None:
        """Call `act(*arguments)` after `delay` ms. Calls cannot be cancelled, so `act` must detect if it is
        stale.
        """
        time = self.now + delay
        events = self._due.get(time)
        if events is None:
            self._due[time] = [(act, arguments)]
            heappush(self._times, time)
        else:
            events.append((act, arguments))

    def run(self, until: int, enough: Callable[[], bool] | None = None) -> bool:
        """Run events up to time `until`, stopping early if `enough()` becomes true. Return whether it did."""
        while self._times and self._times[0] <= until:
            self.now = heappop(self._times)
            for act, arguments in self._due.pop(self.now):
                act(*arguments)
            if enough is not None and enough():
                return True
        self.now = max(self.now, until)
        return enough is not None and enough()
