"""`SteadyLoop`, the event loop of `real_time` tests. Its clock stops while the process is starved of CPU.

These tests run nodes with real sockets, files and threads, and with short timeouts. On the real clock, a
leader would step down whenever the process got no CPU for a moment. This clock counts only the CPU time of
the process and the time during which all of its threads are idle. On a busy machine a test therefore takes
longer, but the same timeouts expire as on an idle one.

uvloop and subprocesses use the real clock, so nodes there need timeouts that are long enough for any load.
"""

import asyncio
import contextlib
import os
import selectors
import sys
import threading
import time
from typing import override

from casty.base import platform
from casty.base.platform import Platform
from casty.testing.sim.loop import SimulatedLoop

WAIT_SECONDS_MAX = 0.02
"""The longest single wait for I/O. If the process is suspended during a wait, the clock gains only
this much.
"""


class SteadyLoop(asyncio.SelectorEventLoop):
    """An asyncio event loop whose clock counts only the CPU time and the idle time of this process."""

    def __init__(self) -> None:
        self.waits = _CountingSelector()
        self._start = time.monotonic() - time.process_time()
        super().__init__(self.waits)

    @override
    def time(self) -> float:
        return self._start + time.process_time() + self.waits.seconds


class SteadyPlatform(Platform):
    """A platform whose monotonic clock is that of a `SteadyLoop`, so that leases expire by the same clock."""

    def __init__(self, loop: SteadyLoop) -> None:
        self._loop = loop

    @override
    def uptime(self) -> float:
        return self._loop.time()


class _SteadyWallClockPlatform(SteadyPlatform):
    """A `SteadyPlatform` whose wall clock advances with its monotonic clock."""

    def __init__(self, loop: SteadyLoop) -> None:
        super().__init__(loop)
        self._boot_time = time.time() - loop.time()

    @override
    def time(self) -> float:
        return self._boot_time + self.uptime()


def use_steady_wall_clock() -> None:
    """Make the wall clock of the nodes that this test creates from now on stop along with `SteadyLoop`.

    A member extrapolates its peers' last reported times with its monotonic clock. If only that clock stops, the
    peers seem to fall behind, and every member reports that its own clock is wrong. This is not the default,
    because a steady wall clock drifts away from that of other processes.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, SteadyLoop):
        platform.active.set(_SteadyWallClockPlatform(loop))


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
    """A selector that adds up, in `seconds`, the time during which the whole process is idle."""

    seconds = 0.0

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if (ready := super().select(0)) or timeout == 0:
            return ready
        timeout = WAIT_SECONDS_MAX if timeout is None else min(timeout, WAIT_SECONDS_MAX)
        is_idle = not _another_thread_works()
        began = time.perf_counter()  # On Windows, `monotonic` advances in steps of 15.6 ms.
        ready = super().select(timeout)
        if is_idle:
            self.seconds += min(time.perf_counter() - began, timeout)
        return ready


def _another_thread_works() -> bool:
    """Return whether another thread is running, or waiting for a CPU or the disk. Always False
    outside Linux.
    """
    if sys.platform != "linux":
        return False
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            with contextlib.suppress(OSError):  # the thread has just ended, or there is no /proc
                # psutil does not report the state of a thread.
                stat = os.open(f"/proc/self/task/{thread.native_id}/stat", os.O_RDONLY)
                try:
                    if os.read(stat, 256).rpartition(b") ")[2][:1] in (b"R", b"D"):
                        return True
                finally:
                    os.close(stat)
    return False
