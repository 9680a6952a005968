"""Virtual time, which stands still while code runs and then jumps to the next event."""

import heapq
import itertools
from collections.abc import Callable


class Clock:
    """The simulation's event queue and current time. All simulated code is called from here."""

    def __init__(self) -> None:
        self.now = 0.0
        self.happened = 0
        """The number of events run so far."""
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._until = 0.0

    def at(self, when: float, act: Callable[[], object]) -> None:
        """Schedule the callback `act` for the given time. Simultaneous events run in scheduling order."""
        heapq.heappush(self._events, (max(when, self.now), next(self._order), act))

    def after(self, seconds: float, act: Callable[[], object]) -> None:
        self.at(self.now + seconds, act)

    @property
    def is_idle(self) -> bool:
        """Whether no events are scheduled."""
        return not self._events

    def jump(self, when: float) -> bool:
        """Try to move the clock straight to the given time, and return whether it moved.

        The clock does not move if an event is due first, or if the run would end first.
        """
        if when >= self._until or (self._events and self._events[0][0] <= when):
            return False
        self.now = when
        return True

    def run(self, until: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Run events until the time limit is reached or the `stop` callback returns true.

        Return whether the callback ended the run.
        """
        self._until = until
        while not stop():
            if not self._events or self._events[0][0] > until:
                self.now = max(self.now, until)
                return False
            self.now, _, act = heapq.heappop(self._events)
            self.happened += 1
            act()
        return True
