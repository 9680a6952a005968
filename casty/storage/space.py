"""`Space` says how full a disk is. `SpaceClaims` makes writers check for space before they write."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Generator
from typing import Final, NamedTuple

from casty.base import platform

MARGIN_BYTES_MAX: Final = 128 << 20
"""The reserve has this much for entries that are never refused, or an eighth of a smaller disk."""

WARNING_BYTES_MAX: Final = 2 << 30
"""The warning comes this much before the reserve, or an eighth of a smaller disk."""

SPARE_BYTES: Final = 16 << 10
"""A claim leaves this much for headers, and for the blocks of the file system itself."""

RETRY_SECONDS: Final = 0.1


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


class SpaceClaims:
    """The bytes that the threads of one store are about to write.

    A failed write ends the store (spec PERSIST-4), so a write that would not fit must not begin (PERSIST-8).
    """

    def __init__(self, free: Callable[[], int]) -> None:
        self._may_wait = False
        """While this is false, no claim waits."""
        self._free = free
        self._sizes: list[int] = []
        self._pause = platform.current().event()

    def begin_waiting(self) -> None:
        """Lets claims wait for space from now on."""
        self._may_wait = True

    def end_waiting(self) -> None:
        """Makes the claims fail that wait for space, now or later."""
        self._may_wait = False

    @contextlib.contextmanager
    def claim(self, size: int, *, waits: bool = True) -> Generator[None]:
        """Enters the block when `size` bytes are free. Raises OSError if they are not, and it may not wait."""
        while True:
            self._sizes.append(size)  # before the measurement, so that one of two threads sees the other
            try:
                if sum(self._sizes) + SPARE_BYTES <= (free := self._free()):
                    yield
                    return
            finally:
                self._sizes.remove(size)
            if not (waits and self._may_wait):
                raise OSError(errno.ENOSPC, f"no space left for {size:,} bytes: {free:,} are free")
            self._pause.wait(RETRY_SECONDS)
