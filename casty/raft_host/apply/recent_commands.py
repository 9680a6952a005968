"""The latest commands that the apply callback has accepted, which `commands` reads (spec EXECUTE-7). Pure."""

from bisect import bisect_right
from collections import deque
from itertools import islice
from operator import itemgetter
from typing import Final

from casty.errors import CursorExpiredError

BYTES_MAX = 32 << 20

_ITEM_BYTES: Final = 200
"""The memory that Python needs for a command, apart from its data."""

type Accepted = tuple[int, int, int, int, bytes]
"""A command's index, term, time in milliseconds or 0, version, and encoding."""


class RecentCommands:
    """Holds the newest commands. A restart rebuilds it from the last snapshot onward."""

    def __init__(self) -> None:
        self._items: deque[Accepted] = deque()
        self._bytes = 0
        self._start = 0
        """The log index up to which the commands are gone."""
        self._last_gone: int | None = 0
        """The position of the last accepted command up to `_start`, or None if it is unknown."""

    @property
    def last(self) -> int | None:
        """The position of the last accepted command, 0 if there is none, or None if it is unknown."""
        return self._items[-1][0] if self._items else self._last_gone

    def add(self, item: Accepted) -> None:
        items = self._items
        items.append(item)
        self._bytes += _ITEM_BYTES + len(item[4])
        while self._bytes > BYTES_MAX and len(items) > 1:
            oldest = items.popleft()
            self._start = self._last_gone = oldest[0]
            self._bytes -= _ITEM_BYTES + len(oldest[4])

    def restart(self, index: int, last: int | None) -> None:
        """Forget the commands up to the log index `index`, the last of which had the position `last`."""
        self._items.clear()
        self._bytes = 0
        self._start = index
        self._last_gone = last

    def page(self, after: int, size_max: int) -> list[Accepted]:
        """Return the first commands after a position: as many as fit in `size_max` bytes, or else one.

        Raises:
            CursorExpiredError: There could be a gap between the position and those commands.
        """
        # A restored cluster starts above all old indexes. A reader that is ahead of the backup has seen lost
        # commands, so of the older positions, only that of the last command is valid.
        if after < self._start and after != self._last_gone:
            raise CursorExpiredError(
                f"the commands after index {after} are no longer kept, or the cluster was restored; read the "
                "state again, and continue from its index"
            )
        items = self._items
        page: list[Accepted] = []
        if not items or items[-1][0] <= after:
            return page
        size = 0
        for item in islice(items, bisect_right(items, after, key=itemgetter(0)), None):
            size += _ITEM_BYTES + len(item[4])
            if page and size > size_max:
                break
            page.append(item)
        return page
