"""Simulated hosts and processes. Each process has its own event loop and threads; all share one clock."""

import asyncio
import contextlib
import contextvars
import gc
import socket
from collections.abc import Callable, Coroutine, Iterator
from queue import SimpleQueue
from random import Random
from threading import Condition, Event, Thread  # noqa: TID251
from types import AsyncGeneratorType, CoroutineType
from typing import Any, cast

from casty.base import platform, subclasses
from casty.base.disk import Sizes
from casty.base.platform import Platform
from casty.testing.sim.clock import Clock
from casty.testing.sim.disk import HostDisk
from casty.testing.sim.imports import Imports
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
"""Log segment sizes, small enough that a short run fills several segments."""

MEMORY_BYTES = 1 << 40
"""The memory that each simulated host reports, so that tests do not depend on the real machine."""

_STEPS = ("async_generator_asend", "async_generator_athrow")


class Host:
    """A simulated computer that runs one process at a time."""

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
        """The speed of the host's monotonic clock relative to simulation time."""
        self.wall_clock_offset = 0.0
        """Seconds by which the host's wall clock is ahead of simulation time. It may jump either way."""

    def start(self, main: Callable[[Process], Coroutine[Any, Any, object]]) -> Process:
        """Start a process whose main task is `main`."""
        assert self.process is None, "the last process has ended"
        self.boots += 1
        self.interface.is_on = True
        self.process = process = Process(self)
        process.loop.call_soon(lambda: process.begin(main(process)))
        return process

    def kill(self, *, power: bool) -> None:
        """Kill the process, and unwind it. If `power` is true, also simulate a power failure on the host."""
        self.halt(power=power).unwind()

    def halt(self, *, power: bool) -> Process:
        """Like `kill`, but run none of the process's code. The caller must unwind the returned process."""
        process = self.process
        self.process = None
        assert process is not None, "a process runs"
        process.halt()
        self.interface.drop(power=power)
        if power:
            self.disk.cut_power()
        return process

    def leave(self) -> None:
        """Clean up after a process that exited on its own."""
        self.kill(power=False)


class Process(Platform):
    """One process: its event loop, threads, modules and open files."""

    has_watchdog = False
    has_signals = False
    application_hash: int | None = 0  # all processes run the test's code, unless they get a `Version`

    def __init__(self, host: Host) -> None:
        self.host = host
        self.imports = Imports()
        self.threads = Threads(host.clock, self.imports)
        self.disk = self.files = host.disk.open(self.threads)
        self.segment_sizes = SIZES
        self.random = Random(host.random.getrandbits(64))
        self.context = contextvars.copy_context()
        self.context.run(platform.active.set, self)
        self.context.run(subclasses.is_visible.set, self.imports.has_class)
        self.loop = SimulatedLoop(host.clock, self.context, host.interface, self.imports)
        self.threads.loop_blocked = self.loop.block
        self.main: asyncio.Task[Any] | None = None
        self.ended: Callable[[], object] = lambda: None
        """Called when the main task has ended."""
        self.at_end = contextlib.ExitStack()
        """Cleanup callbacks that run when the simulated process ends."""
        self.is_over = False
        self._killed_tasks: list[asyncio.Task[Any]] = []
        self._pauses: list[tuple[float, float]] = []
        self._suspended_at: float | None = None

    def time(self) -> float:
        return self.host.clock.now + self.host.wall_clock_offset

    def uptime(self) -> float:
        return self.host.clock.now * self.host.clock_rate

    def begin(self, main: Coroutine[Any, Any, object]) -> None:
        self.main = self.loop.create_task(main, name="main")
        self.main.add_done_callback(lambda task: self.host.clock.after(0, self.ended))

    def pause(self, seconds: float) -> None:
        """Suspend the process and its threads, as SIGSTOP would. The simulated kernel keeps running."""
        until = self.host.clock.now + seconds
        self.loop.free_at = max(self.loop.free_at, until)
        self.threads.free_at = max(self.threads.free_at, until)
        self._pauses.append((self.host.clock.now, seconds))

    @property
    def is_suspended(self) -> bool:
        return self._suspended_at is not None

    def suspend(self) -> None:
        """Pause the process like `pause`, but until `resume` is called."""
        if self._suspended_at is None:
            self._suspended_at = self.host.clock.now
            self.loop.suspend()
            self.threads.suspend()

    def resume(self) -> None:
        """Undo `suspend`, as SIGCONT would."""
        if self._suspended_at is not None:
            self._pauses.append((self._suspended_at, self.host.clock.now - self._suspended_at))
            self._suspended_at = None
            self.loop.resume()
            self.threads.resume()

    def paused_since(self, when: float) -> float:
        """Return an upper bound on how many seconds the process has been paused since the given time."""
        total = sum(seconds for began, seconds in self._pauses if began + seconds >= when)
        if self._suspended_at is not None:
            total += self.host.clock.now - self._suspended_at
        return total

    def halt(self) -> None:
        """Stop all tasks and threads where they are, as SIGKILL would."""
        self.is_over = True
        self.at_end.close()
        self._killed_tasks = self.loop.tasks()  # the garbage collector would run their `finally` blocks
        # A killed process runs no cleanup, so bypass any wrapper that a library such as Sentry put on `close`.
        SimulatedLoop.close(self.loop)
        self.threads.kill()

    def unwind(self) -> None:
        """Free the tasks and threads of a halted process. That necessarily runs their cleanup code."""
        with self.imports:
            self.threads.unwind()
            self._close_killed_tasks()
        self.imports.close()

    def _close_killed_tasks(self) -> None:
        tasks, self._killed_tasks = self._killed_tasks, []
        closed: set[asyncio.Task[Any]] = set()
        while tasks:
            for task in tasks:
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                _close(task.get_coro())
            closed.update(tasks)
            # Closing a task runs its `finally` blocks, which may have created other tasks.
            tasks = [task for task in self.loop.tasks() if task not in closed]

    # -------------------------------------------------------------------------------------- Platform interface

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
    """Yield the chain of unfinished coroutines that starts at `coroutine`, outermost first."""
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine
        coroutine = cast("Any", coroutine.cr_await)


def _close(coroutine: object) -> None:
    """Force a suspended coroutine to exit, interrupting any awaits in its `finally` blocks."""
    while (innermost := _innermost(coroutine)) is not None:
        with contextlib.suppress(BaseException):
            innermost.throw(GeneratorExit())


def _innermost(awaitable: Any) -> Any:
    """Return the innermost suspended coroutine or async generator step, or None if it has finished."""
    if hasattr(awaitable, "cr_frame"):
        return None if awaitable.cr_frame is None else _innermost(awaitable.cr_await) or awaitable
    # Closing a step does not close its generator, which can only be found through the garbage collector.
    for generator in gc.get_referents(awaitable) if type(awaitable).__name__ in _STEPS else ():
        if isinstance(generator, AsyncGeneratorType) and generator.ag_await is not None:
            return _innermost(generator.ag_await) or awaitable
    return None
