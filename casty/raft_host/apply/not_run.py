"""Remembers which entries the sessions have kept from the apply callback, for `casty log`. Pure."""

from bisect import bisect_left
from typing import Final

ENTRIES_MAX: Final = 16_384


class NotRun:
    """The latest commands of `execute` that did not run, such as the copies that retries have appended."""

    def __init__(self) -> None:
        self.start = 0
        """The log index up to which such commands may be missing here."""
        self._entries: list[tuple[int, str]] = []

    def add(self, index: int, status: str) -> None:
        """Record that the command at `index` did not run, and the `Status` that its caller gets."""
        if len(self._entries) == ENTRIES_MAX:
            self.start = max(self.start, self._entries[ENTRIES_MAX // 2 - 1][0])
            del self._entries[: ENTRIES_MAX // 2]
        self._entries.append((index, status))

    def status_at(self, index: int) -> str | None:
        """Return the status that was recorded for the entry at `index`, if any."""
        position = bisect_left(self._entries, (index, ""))
        found = self._entries[position : position + 1]
        return found[0][1] if found and found[0][0] == index else None
