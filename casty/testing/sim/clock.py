"""The time of a simulation: it stands still while code runs, and then jumps to the next event."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable


class Clock:
    """The events of a simulation, in order. It calls all code that runs there."""

    def __init__(self) -> None:
        self.now = 0.0
        self.happened = 0
        """Calls made so far."""
        self._coming: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._until = 0.0

    def at(self, when: float, act: Callable[[], object]) -> None:
        """Calls `act` at that time, after earlier requests for the same time."""
        heapq.heappush(self._coming, (max(when, self.now), next(self._order), act))

    def after(self, seconds: float, act: Callable[[], object]) -> None:
        self.at(self.now + seconds, act)

    @property
    def is_idle(self) -> bool:
        """Whether nothing will ever happen again."""
        return not self._coming

    def jump(self, when: float) -> bool:
        """Moves the time forward if there is no event before. Returns whether it did."""
        if when >= self._until or (self._coming and self._coming[0][0] <= when):
            return False
        self.now = when
        return True

    def run(self, until: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Runs all events until then, or until `stop()` is true. Returns whether it was."""
        self._until = until
        while not stop():
            if not self._coming or self._coming[0][0] > until:
                self.now = max(self.now, until)
                return False
            self.now, _, act = heapq.heappop(self._coming)
            self.happened += 1
            act()
        return True
