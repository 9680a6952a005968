"""`LogLimiter` decides which log lines are written: each new state once, and again after some minutes while it
lasts. Pure.

Without this, a peer, a retry or a timer could fill the log with the same line.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

REPEAT_SECONDS = 300.0
"""Seconds between two log lines with the same state."""

KEYS_MAX = 1024
"""Limit of different subjects within that time, because a peer may invent some. One line reports the others."""

type Key = tuple[object, ...]


@dataclass(slots=True)
class _LastMessage:
    """The last line about a subject: its state and time, and how often it was written and left out since."""

    state: str
    at: float
    lines: int = 1
    more: int = 0


class LogLimiter:
    """The subjects of a node's log lines, with the last line of each."""

    def __init__(self, node: Callable[[], str | None] | None = None) -> None:
        self.node = node
        """Gives the id of that node."""
        self._last: OrderedDict[Key, _LastMessage] = OrderedDict()
        self._overflow = _LastMessage("", float("-inf"))

    def allow(self, key: Key, state: str, now: float, *, burst: int = 1) -> str | None:
        """The text to add to a log line, which may be empty; None if the line should not be written.

        A line is written if the `state` of its subject has changed, or after REPEAT_SECONDS. Of lines with the
        same state, the first `burst` are written.
        """
        last = self._last.get(key)
        if last is None or last.state != state:
            return self._allow_new(key, state, now)
        seconds = now - last.at
        if seconds < REPEAT_SECONDS:
            if last.lines < burst:
                last.lines += 1
                return ""
            last.more += 1
            return None
        more = last.more
        self._last[key] = _LastMessage(state, now)
        self._last.move_to_end(key)
        return f" (and {more} more times in the last {seconds / 60:.0f} min)" if more else ""

    def reset(self, *beginning: object) -> None:
        """Forgets all subjects that begin like this, because their state has ended. Their next line is new."""
        for key in [key for key in self._last if key[: len(beginning)] == beginning]:
            del self._last[key]

    def _allow_new(self, key: Key, state: str, now: float) -> str | None:
        if key not in self._last and len(self._last) >= KEYS_MAX:
            if (replaced := self._eviction_candidate(key, now)) is None:
                return self._suppress_overflow(now)
            del self._last[replaced]
        self._last[key] = _LastMessage(state, now)
        self._last.move_to_end(key)
        return ""

    def _eviction_candidate(self, key: Key, now: float) -> Key | None:
        """An old subject, or one of a kind that has most places. So a flood of one kind hides no other."""
        oldest = next(iter(self._last))
        if now - self._last[oldest].at >= REPEAT_SECONDS:
            return oldest
        kinds = Counter(each[:1] for each in self._last)
        [(largest, count)] = kinds.most_common(1)
        if count <= KEYS_MAX // 8 or 2 * kinds[key[:1]] >= count:
            return None
        return next(each for each in self._last if each[:1] == largest)

    def _suppress_overflow(self, now: float) -> str | None:
        """Leaves the line out, because there were too many different ones lately. Now and then one line reports
        this."""
        if now - self._overflow.at < REPEAT_SECONDS:
            self._overflow.more += 1
            return None
        more, self._overflow = self._overflow.more, _LastMessage("", now)
        return f" (there are too many different lines like this; {more} were left out, and others will be)"
