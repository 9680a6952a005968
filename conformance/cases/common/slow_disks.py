"""A stopwatch and constants for conformance cases that use strace to delay a node's disk syncs."""

from __future__ import annotations

import asyncio

from conformance.harness.connection import Received
from conformance.outcome import ExpectationFailed

SYNC_DELAY = 1.0
"""The number of seconds by which strace delays each sync."""
WAITED_MIN = 0.9
"""The minimum number of seconds that a reply takes if the node waits for a delayed sync."""
STRACE = ("strace",)


class Stopwatch:
    """A timer, started on construction, that checks whether a reply waited for a delayed sync."""

    def __init__(self) -> None:
        self._began = asyncio.get_running_loop().time()

    def expect_waited(self, what: str, received: Received | None = None, path: str = "") -> None:
        """Require that a reply took long enough to have waited for a delayed disk sync.

        Args:
            what: The description of the reply for the failure message.
            received: The reply, which the failure then shows.
            path: The field of the reply that the failure highlights.
        """
        seconds = asyncio.get_running_loop().time() - self._began
        if seconds < WAITED_MIN:
            expected = f"{what} after a sync, which takes {SYNC_DELAY} s"
            got = f"a reply after only {seconds:.2f} s"
            raise (
                ExpectationFailed(expected, got) if received is None else received.failure(expected, got, path)
            )
