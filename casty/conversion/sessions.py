"""The session table of formats 3 and 4, without its stored replies.

A client that got no reply sent its command again, so a log may hold a command twice, or before its predecessor.
The old members ignored such entries. A conversion that decided differently would repeat or lose a command.
"""

from collections import OrderedDict
from typing import Any


class Sessions:
    """The open sessions, and the log's clock by which they expire. Times are in milliseconds."""

    def __init__(self, time: int = 0, stored: Any = None) -> None:
        """Start from the time and the table in a snapshot's header."""
        self.time = time
        self._limits: list[int] = stored[0] if stored else [0, 0]
        rows: list[Any] = stored[1] if stored else []
        self._last_used = OrderedDict[int, int]((number, used) for number, used, *_ in rows)
        """The least recently used session comes first."""
        self._last_executed: dict[int, int] = {number: last for number, _, last, *_ in rows}

    def open(self, number: int, limits: Any) -> None:
        """Open a session. The limits in its request apply to all sessions from now on."""
        self._limits = limits
        self._last_used[number] = self.time
        self._last_executed[number] = 0
        self._expire()

    def admit(self, number: int, sequence: int, after: int, *, has_conflict: bool = False) -> bool:
        """Record a command of a session, and return whether it takes effect.

        `after` is the sequence number of the command that must precede it. A command that has a conflict only
        keeps its session alive.
        """
        self._expire()
        if number not in self._last_used:
            return False
        self._last_used[number] = self.time
        self._last_used.move_to_end(number)
        if has_conflict or not after <= self._last_executed[number] < sequence:
            return False
        self._last_executed[number] = sequence
        return True

    def _expire(self) -> None:
        count_max, idle_max, *_ = self._limits
        while self._last_used:
            oldest, used = next(iter(self._last_used.items()))
            if len(self._last_used) <= count_max and self.time <= used + idle_max:
                return
            del self._last_used[oldest], self._last_executed[oldest]
