"""Computers and the processes on them, each with an event loop and threads of its own, all on one clock."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import socket
from collections.abc import Callable, Coroutine, Iterator
from queue import SimpleQueue
from random import Random
from threading import Condition, Event, Thread
from types import AsyncGeneratorType, CoroutineType
from typing import Any, cast

from casty.base import platform
from casty.base.disk import Sizes
from casty.base.platform import Platform
from casty.testing.sim.clock import Clock
from casty.testing.sim.disk import HostDisk
from casty.testing.sim.loop import SimulatedLoop
from casty.testing.sim.network import Interface, Network, SimulatedSocket
from casty.testing.sim.threads import (
    SimulatedCondition,
    SimulatedEvent,
    SimulatedQueue,
    SimulatedThread,
    Threads,
)

SIZES = Sizes(segment_bytes_max=64 << 10, room_bytes=4 << 10, step_bytes=8 << 10)
"""Small, so that a short run fills several segments."""

MEMORY_BYTES = 1 << 40
"""Of each simulated computer, so that no test depends on the real one."""

_STEPS = ("async_generator_asend", "async_generator_athrow")


class Host:
    """A computer. One process runs on it at a time."""

    def __init__(
        self, clock: Clock, network: Network, address: str, seed: object, sync_seconds: tuple[float, float]
    ) -> None:
        self.clock = clock
        self.address = address
        self.interface = Interface(network, address)
        self.random = Random(f"{seed} host {address}")
        self.disk = HostDisk(Random(f"{seed} disk {address}"), sync_seconds)
        self.process: Process | None = None
        self.boots = 0
        self.clock_rate = 1.0
        """How fast its own clock runs."""
        self.wall_clock_offset = 0.0
        """How far its wall clock is ahead of the simulation's time, in seconds. It may jump both ways."""

    def start(self, main: Callable[[Process], Coroutine[Any, Any, object]]) -> Process:
        """Starts a process whose main task is `main`."""
        assert self.process is None, "the last process has ended"
        self.boots += 1
        self.interface.is_on = True
        self.process = process = Process(self)
        process.loop.call_soon(lambda: process.begin(main(process)))
        return process

    def kill(self, *, power: bool) -> None:
        """Ends the process at once. With `power`, the whole computer loses its power."""
        process, self.process = self.process, None
        assert process is not None, "a process runs"
        process.end()
        self.interface.drop(power=power)
        if power:
            self.disk.cut_power()

    def leave(self) -> None:
        """Called when the process has ended by itself."""
        self.kill(power=False)


class Process(Platform):
    """One process: its event loop, threads and open files."""

    has_watchdog = False
    checks_states = True

    def __init__(self, host: Host) -> None:
        self.host = host
        self.threads = Threads(host.clock)
        self.disk = self.files = host.disk.open(self.threads)
        self.segment_sizes = SIZES
        self.random = Random(host.random.getrandbits(64))
        self.context = contextvars.copy_context()
        self.context.run(platform.active.set, self)
        self.loop = SimulatedLoop(host.clock, self.context, host.interface)
        self.threads.loop_blocked = self.loop.block
        self.main: asyncio.Task[Any] | None = None
        self.ended: Callable[[], object] = lambda: None
        """Called when the main task has ended."""
        self.at_end = contextlib.ExitStack()
        """Closed when the process ends."""
        self.is_over = False
        self._pauses: list[tuple[float, float]] = []

    def time(self) -> float:
        return self.host.clock.now + self.host.wall_clock_offset

    def uptime(self) -> float:
        return self.host.clock.now * self.host.clock_rate

    def begin(self, main: Coroutine[Any, Any, object]) -> None:
        self.main = self.loop.create_task(main, name="main")
        self.main.add_done_callback(lambda task: self.host.clock.after(0, self.ended))

    def pause(self, seconds: float) -> None:
        """Pauses the process with all its threads. The kernel continues."""
        until = self.host.clock.now + seconds
        self.loop.free_at = max(self.loop.free_at, until)
        self.threads.free_at = max(self.threads.free_at, until)
        self._pauses.append((self.host.clock.now, seconds))

    def paused_since(self, when: float) -> float:
        """For how many seconds it may have been stopped from then on."""
        return sum(seconds for began, seconds in self._pauses if began + seconds >= when)

    def end(self) -> None:
        """Ends all tasks and threads at once. None of them has an effect later."""
        self.is_over = True
        self.at_end.close()
        tasks = self.loop.tasks()
        self.loop.close()
        self.threads.kill()
        for task in tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            _close(task.get_coro())

    # ----------------------------------------------------------------------------------- what code asks it for

    def pid(self) -> int:
        return self.host.boots

    def memory(self) -> int:
        return MEMORY_BYTES

    def thread(self, run: Callable[[], object], name: str) -> Thread:
        return SimulatedThread(self.threads, run, name)

    def queue[T](self) -> SimpleQueue[T]:
        return SimulatedQueue(self.threads)

    def event(self) -> Event:
        return SimulatedEvent(self.threads)

    def condition(self) -> Condition:
        return SimulatedCondition(self.threads)

    def socket(self, family: int) -> socket.socket:
        return cast("socket.socket", SimulatedSocket(self.host.interface))


def awaited(coroutine: Any) -> Iterator[Any]:
    """The coroutine, the one that it awaits, and so on, unless it has ended."""
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine
        coroutine = cast("Any", coroutine.cr_await)


def _close(coroutine: object) -> None:
    """Closes the coroutine where it waits. It cannot wait again in its `finally` blocks."""
    while (innermost := _innermost(coroutine)) is not None:
        with contextlib.suppress(BaseException):
            innermost.throw(GeneratorExit())


def _innermost(awaitable: Any) -> Any:
    """The coroutine, or the step of an async generator, in which it waits; None if it has ended."""
    if hasattr(awaitable, "cr_frame"):
        return None if awaitable.cr_frame is None else _innermost(awaitable.cr_await) or awaitable
    # Closing a step does not reach its generator, and no attribute names that.
    for generator in gc.get_referents(awaitable) if type(awaitable).__name__ in _STEPS else ():
        if isinstance(generator, AsyncGeneratorType) and generator.ag_await is not None:
            return _innermost(generator.ag_await) or awaitable
    return None
