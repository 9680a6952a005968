"""`Repeats` decides which log lines are written: each new state once, and again after some minutes while it
lasts. Pure.

Without this, a peer, a retry or a timer could fill the log with the same line.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

REPEAT_SECONDS = 300.0
"""Seconds between two log lines with the same state."""

SUBJECTS_MAX = 1024
"""Limit of different subjects within that time, because a peer may invent some. One line reports the others."""

type Subject = tuple[object, ...]


@dataclass(slots=True)
class _Told:
    """The last line about a subject: its state and time, and how often it was written and left out since."""

    state: str
    at: float
    lines: int = 1
    more: int = 0


class Repeats:
    """The subjects of a node's log lines, with the last line of each."""

    def __init__(self) -> None:
        self._told: OrderedDict[Subject, _Told] = OrderedDict()
        self._left_out = _Told("", float("-inf"))

    def tell(self, about: Subject, state: str, now: float, *, burst: int = 1) -> str | None:
        """The text to add to a log line, which may be empty; None if the line should not be written.

        A line is written if the `state` of its subject has changed, or after REPEAT_SECONDS. Of lines with the
        same state, the first `burst` are written.
        """
        told = self._told.get(about)
        if told is None or told.state != state:
            return self._tell_new(about, state, now)
        seconds = now - told.at
        if seconds < REPEAT_SECONDS:
            if told.lines < burst:
                told.lines += 1
                return ""
            told.more += 1
            return None
        more = told.more
        self._told[about] = _Told(state, now)
        self._told.move_to_end(about)
        return f" (and {more} more times in the last {seconds / 60:.0f} min)" if more else ""

    def settle(self, *beginning: object) -> None:
        """Forgets all subjects that begin like this, because their state has ended. Their next line is new."""
        for about in [about for about in self._told if about[: len(beginning)] == beginning]:
            del self._told[about]

    def _tell_new(self, about: Subject, state: str, now: float) -> str | None:
        if about not in self._told and len(self._told) >= SUBJECTS_MAX:
            oldest = next(iter(self._told.values()))
            if now - oldest.at < REPEAT_SECONDS:
                return self._leave_out(now)
            self._told.popitem(last=False)
        self._told[about] = _Told(state, now)
        self._told.move_to_end(about)
        return ""

    def _leave_out(self, now: float) -> str | None:
        """Leaves the line out, because there were too many different ones lately. Now and then one line reports
        this."""
        if now - self._left_out.at < REPEAT_SECONDS:
            self._left_out.more += 1
            return None
        more, self._left_out = self._left_out.more, _Told("", now)
        return f" (there are too many different lines like this; {more} were left out, and others will be)"
