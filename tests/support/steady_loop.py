"""`SteadyLoop`: an event loop whose clock does not count the time that a busy machine takes from the test.

Nodes in one process have real sockets, files and threads, and short timeouts. With the real clock, a leader
steps down whenever the process gets no CPU for a moment. This clock counts only two things: the CPU time of the
process, and the time in which all its threads wait. So a test on a busy machine takes longer, but the same
timeouts expire as on an idle one.

uvloop and other processes have the real clock. Nodes there need timeouts that load cannot reach.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import selectors
import threading
import time
from typing import override

from casty.base.platform import Platform
from casty.testing.sim.loop import SimulatedLoop

WAIT_SECONDS_MAX = 0.02
"""The loop waits in slices. If the process is stopped during one, the clock gains at most this much."""


class SteadyLoop(asyncio.SelectorEventLoop):
    """The loop of asyncio with another clock."""

    def __init__(self) -> None:
        self.waits = _CountingSelector()
        self._start = time.monotonic() - time.process_time()
        super().__init__(self.waits)

    @override
    def time(self) -> float:
        return self._start + time.process_time() + self.waits.seconds


class SteadyPlatform(Platform):
    """Gives leases the clock of the loop."""

    def __init__(self, loop: SteadyLoop) -> None:
        self._loop = loop

    @override
    def uptime(self) -> float:
        return self._loop.time()


def block(seconds: float) -> None:
    """Block the running event loop, as a slow callback would.

    Use this instead of `time.sleep`, which neither `SteadyLoop` nor virtual time would count.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, SimulatedLoop):
        loop.work(seconds)
        return
    time.sleep(seconds)
    if isinstance(loop, SteadyLoop):
        loop.waits.seconds += seconds


class _CountingSelector(selectors.DefaultSelector):
    """Adds up the time in which the process has nothing to do."""

    seconds = 0.0

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if (ready := super().select(0)) or timeout == 0:
            return ready
        timeout = WAIT_SECONDS_MAX if timeout is None else min(timeout, WAIT_SECONDS_MAX)
        is_idle = not _another_thread_works()
        began = time.monotonic()
        ready = super().select(timeout)
        if is_idle:
            self.seconds += min(time.monotonic() - began, timeout)
        return ready


def _another_thread_works() -> bool:
    """Whether a thread runs, or waits for a CPU or for the disk. Only Linux tells; elsewhere this is False."""
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            with contextlib.suppress(OSError):  # the thread has just ended, or there is no /proc
                stat = os.open(f"/proc/self/task/{thread.native_id}/stat", os.O_RDONLY)
                try:
                    if os.read(stat, 256).rpartition(b") ")[2][:1] in (b"R", b"D"):
                        return True
                finally:
                    os.close(stat)
    return False
