"""`Space` says how full a disk is."""

from __future__ import annotations

from typing import Final, NamedTuple

MARGIN_BYTES_MAX: Final = 128 << 20
"""The reserve has this much for entries that are never refused, or an eighth of a smaller disk."""

WARNING_BYTES_MAX: Final = 2 << 30
"""The warning comes this much before the reserve, or an eighth of a smaller disk."""


class Space(NamedTuple):
    """One measurement of a data directory and its file system, in bytes."""

    free: int
    total: int
    log: int
    snapshot: int

    @property
    def margin(self) -> int:
        return min(self.total // 8, MARGIN_BYTES_MAX)

    @property
    def reserve(self) -> int:
        """Holds the next snapshot, even if all of the log has become state."""
        return self.snapshot + self.log + self.margin

    @property
    def room(self) -> int:
        """The free bytes beyond the reserve; negative if the disk is full."""
        return self.free - self.reserve

    @property
    def warning(self) -> int:
        """Space is low if the room is less than this."""
        return max(min(self.total // 8, WARNING_BYTES_MAX), self.snapshot // 2)
