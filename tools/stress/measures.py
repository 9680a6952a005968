"""Measures of a process: the stalls of its event loop, and its memory."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import time
from pathlib import Path

TICK_SECONDS = 0.005
"""The interval of the checks of the event loop."""


class StallMonitor:
    """Measures the longest stall of the event loop, and how much of it was waiting for a processor."""

    def __init__(self, stacks: float = 0.0) -> None:
        self._worst = self._queued = 0.0
        self._stacks = stacks
        self._statistics: int | None = None
        if Path("/proc/thread-self/schedstat").exists():
            self._statistics = os.open("/proc/thread-self/schedstat", os.O_RDONLY)

    async def run(self) -> None:
        while True:
            if self._stacks:
                faulthandler.dump_traceback_later(self._stacks)
            began, queued = time.monotonic(), self._run_delay()
            await asyncio.sleep(TICK_SECONDS)
            late = time.monotonic() - began - TICK_SECONDS
            if late > self._worst:
                self._worst, self._queued = late, self._run_delay() - queued

    def take(self) -> tuple[float, float]:
        """Returns and resets both, in seconds."""
        worst, self._worst = self._worst, 0.0
        return worst, min(self._queued, worst)

    def _run_delay(self) -> float:
        """Seconds for which this thread has waited for a processor."""
        return int(os.pread(self._statistics, 99, 0).split()[1]) / 1e9 if self._statistics is not None else 0.0


def resident_bytes() -> int:
    """The resident memory of this process; 0 on other systems than Linux."""
    path = Path("/proc/self/statm")
    return int(path.read_text(encoding="ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE") if path.exists() else 0
