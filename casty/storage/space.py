"""Measures free disk space, and lets writers reserve space before they write."""

import contextlib
import errno
from collections.abc import Callable, Generator
from typing import Final, NamedTuple

from casty.base import platform

MARGIN_BYTES_MAX: Final = 128 << 20
"""Space reserved for log entries that are never rejected. Capped at an eighth of the disk."""

WARNING_BYTES_MAX: Final = 2 << 30
"""Warn when free space is within this many bytes of the reserve. Capped at an eighth of the disk."""

SPARE_BYTES: Final = 16 << 10
"""Bytes that must remain free after any reservation, for headers and file system metadata."""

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
        """The number of bytes to keep free for the next snapshot.

        This allows for the snapshot growing by the size of the entire log.
        """
        return self.snapshot + self.log + self.margin

    @property
    def room(self) -> int:
        """The number of free bytes minus `reserve`. A negative value means that the disk counts as full."""
        return self.free - self.reserve

    @property
    def warning(self) -> int:
        """The low-space threshold in bytes. A warning is due when `room` falls below this value."""
        return max(min(self.total // 8, WARNING_BYTES_MAX), self.snapshot // 2)


class SpaceClaims:
    """Tracks the disk space that concurrent writers are about to use.

    A failed write is fatal (spec PERSIST-4), so a write that would not fit must not start (PERSIST-8).
    """

    def __init__(self, free: Callable[[], int]) -> None:
        self._may_wait = False
        """Whether claims may wait for free space instead of failing."""
        self._free = free
        self._sizes: list[int] = []
        self._pause = platform.current().event()

    def begin_waiting(self) -> None:
        """Allow `claim` to wait for free space when the disk is full."""
        self._may_wait = True

    def end_waiting(self) -> None:
        """Make pending and future calls to `claim` fail instead of waiting for free disk space."""
        self._may_wait = False

    @contextlib.contextmanager
    def claim(self, size: int, *, waits: bool = True) -> Generator[None]:
        """Reserve `size` bytes of disk space for the duration of a `with` block.

        If the disk is full, wait for space to become free, or raise OSError if waiting is not allowed.
        """
        while True:
            self._sizes.append(size)  # before the measurement, so that one of two threads sees the other
            try:
                claimed = sum(self._sizes)
                free = self._free()
                if claimed + SPARE_BYTES <= free:
                    yield
                    return
            finally:
                self._sizes.remove(size)
            if not (waits and self._may_wait):
                raise OSError(errno.ENOSPC, f"no space left for {size:,} bytes: {free:,} are free")
            self._pause.wait(RETRY_SECONDS)
