"""Steps for the cases about slow disks, shared by several groups."""

from __future__ import annotations

import asyncio

from conformance.harness.connection import Received
from conformance.outcome import ExpectationFailed

DELAY = 1.0
"""Seconds by which each sync is delayed."""
WAITED = 0.9
"""The least time that a reply needs if it waits for a sync."""
STRACE = ("strace",)


class Stopwatch:
    """Measures the time since it was made."""

    def __init__(self) -> None:
        self._began = asyncio.get_running_loop().time()

    def expect_waited(self, what: str, received: Received | None = None, path: str = "") -> None:
        """Raises `ExpectationFailed` if less time has passed than a delayed sync takes. If `heard` is given,
        the failure shows its field `path`."""
        seconds = asyncio.get_running_loop().time() - self._began
        if seconds < WAITED:
            expected = f"{what} after a sync, which takes {DELAY} s"
            got = f"it after {seconds:.2f} s"
            raise (
                ExpectationFailed(expected, got) if received is None else received.failure(expected, got, path)
            )
