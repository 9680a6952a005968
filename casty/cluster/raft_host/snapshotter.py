"""`SnapshotSchedule` decides when the next snapshot is due. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from casty.raft.types import Index

if TYPE_CHECKING:
    from random import Random

SNAPSHOT_ENTRIES: Final = 100_000
"""By default, a snapshot is due after so many entries."""

SNAPSHOT_BYTES: Final = 64 << 20
"""A snapshot is also due after so many bytes of commands, or as many as the last snapshot had."""


class SnapshotSchedule:
    """Counts what was applied since the last snapshot.

    `every` is the most entries between two snapshots; None means that none is ever due. With `random`, each is
    taken up to a quarter earlier, so that members do not take theirs together and fill equal disks at once.
    """

    def __init__(self, every: int | None, random: Random | None) -> None:
        self.last_index = Index(0)
        """Where the latest snapshot ends."""
        self.last_bytes = 0
        """The size of the latest snapshot."""
        self._every = every
        self._random = random
        self._tried_index = Index(0)
        """The index of the last attempt at a snapshot, successful or not."""
        self.bytes = 0
        """The size of the commands applied since that attempt."""
        self._most = self._draw()

    def is_due(self, last_applied: Index) -> bool:
        """Whether enough was applied."""
        count = last_applied - max(self.last_index, self._tried_index)
        if self._every is None or count <= 0:
            return False
        return count >= self._most or self.bytes >= max(SNAPSHOT_BYTES, self.last_bytes)

    def begin(self, index: Index) -> None:
        """Notes an attempt at a snapshot that ends at `index`."""
        self._tried_index = index
        self._most, self.bytes = self._draw(), 0

    def _draw(self) -> int:
        every = self._every or 0
        return every - self._random.randint(0, every // 4) if self._random is not None else every
