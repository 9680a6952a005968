"""One node of `tools/soak.py`, with a large state machine and a monitor of its event loop.

The argument is `Settings` as a JSON object. The node prints its address, and ends when its standard input is
closed.
"""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
import os
import struct
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stderr
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Any
from zlib import crc32

from child import read_line

from casty import Actor, Context, DistributedActorSystem
from casty.base.disk import Disk
from casty.errors import CastyError, CommitUncertainError, OverloadedError
from casty_console import program

logger = logging.getLogger(__name__)

TICK_SECONDS = 0.005
"""The interval of the checks of the event loop."""

_HEAD = struct.Struct(">QI")


@dataclass(frozen=True)
class Settings:
    node_id: str
    folder: str
    seeds: list[str]
    values: int
    """The number of values in the state."""
    value_bytes: int
    snapshot_seconds: float
    """Between the starts of two snapshots; 0: never."""
    snapshot_after: float
    """The time of the first snapshot. It differs between the nodes."""
    snapshot_commands: int
    """The node's `snapshot_every`; 0: never."""
    kept_entries: int
    disk_bytes: int
    """The limit of the disk in bytes per second, for all files together; 0: none."""
    stacks: float
    """If the event loop stalls for this many seconds, all stacks are logged; 0: never."""


class State:
    """Values of equal size, and a checksum of all commands in their order."""

    def __init__(self, count: int, value_bytes: int) -> None:
        self.values = [bytes(value_bytes)] * count
        self.count = 0
        self.order = 0

    def apply(self, command: dict[str, Any]) -> None:
        """Writes `count` copies of a value, starting at index `first`."""
        first, count, value = command["first"], command["count"], command["value"]
        self.values[first : first + count] = [value[:8] + value[8:] for _ in range(count)]
        self.count += 1
        self.order = crc32(b"%d %d" % (first, sequence_of(value)), self.order)

    def create(self) -> Callable[[], bytes]:
        """Copies the list of values, which are immutable. A thread joins them later."""
        head, values = _HEAD.pack(self.count, self.order), self.values.copy()
        return lambda: b"".join([head, *values])

    async def restore(self, data: bytes) -> None:
        self.count, self.order = _HEAD.unpack_from(data)
        self.values = await asyncio.to_thread(_split, data, len(self.values))

    def sequences(self) -> bytes:
        return b"".join(value[:8] for value in self.values)


def _split(data: bytes, count: int) -> list[bytes]:
    size = (len(data) - _HEAD.size) // count
    return [data[start : start + size] for start in range(_HEAD.size, len(data), size)]


def sequence_of(value: bytes) -> int:
    """The sequence number at the start of a value. It rises with each command."""
    return int.from_bytes(value[:8])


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


class Store(Actor[dict[str, Any]]):
    """Answers the clients: `put`, and `figures` and `check` of this node."""

    def __init__(self, system: DistributedActorSystem, state: State, monitor: StallMonitor) -> None:
        self._system = system
        self._state = state
        self._monitor = monitor
        self._tasks: set[asyncio.Task[None]] = set()
        self.snapshots: list[float] = []

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        answer = {"put": self._put, "figures": self._figures, "check": self._check}[msg.pop("op")]

        async def reply() -> None:
            ctx.reply(await answer(msg))

        task = asyncio.create_task(reply())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _put(self, command: dict[str, Any]) -> str:
        """`ok`, `uncertain`, or the reason for a refusal."""
        try:
            return "ok" if await self._system.append_command(command) else "not the leader"
        except CommitUncertainError:
            return "uncertain"
        except OverloadedError:
            return "overloaded"

    async def _figures(self, _: object) -> dict[str, Any]:
        stall, queued = self._monitor.take()
        snapshots, self.snapshots = self.snapshots, []
        raft = self._system._parts.raft_host.raft
        return {
            "stall": stall,
            "queued": queued,
            "memory": resident_bytes(),
            "snapshots": snapshots,
            "leads": self._system.is_leader,
            "term": raft.status().term if raft is not None else 0,
            "applied": self._system.last_applied,
        }

    async def _check(self, _: object) -> dict[str, Any]:
        applied, order, values = self._system.last_applied, self._state.order, self._state.values.copy()
        checksum = await asyncio.to_thread(lambda: crc32(b"".join(values)))
        return {"applied": applied, "state": [order, checksum], "sequences": self._state.sequences()}

    async def take_snapshots(self, first: float, every: float) -> None:
        """Takes snapshots regularly."""
        await asyncio.sleep(first)
        while True:
            began = time.monotonic()
            try:
                if await self._system.create_snapshot():
                    self.snapshots.append(time.monotonic() - began)
            except (CastyError, OSError):
                logger.exception("snapshot failed")
            await asyncio.sleep(max(0.0, began + every - time.monotonic()))


def resident_bytes() -> int:
    """The resident memory of this process."""
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE")


def slow_down(bytes_per_second: int) -> None:
    """Limits the writes of all threads together."""
    lock, write = Lock(), Disk.write
    free_at = 0.0

    def slow_write(self: Disk, fd: int, data: bytes | memoryview, offset: int) -> None:
        nonlocal free_at
        write(self, fd, data, offset)
        with lock:
            free_at = max(free_at, time.monotonic()) + len(data) / bytes_per_second
            mine = free_at
        time.sleep(max(0.0, mine - time.monotonic()))

    Disk.write = slow_write  # type: ignore[method-assign]


async def run(settings: Settings) -> None:
    """Runs the node until its standard input ends."""
    system = DistributedActorSystem(
        "127.0.0.1",
        0,
        settings.seeds,
        3,
        node_id=settings.node_id,
        persistence_dir=Path(settings.folder) / settings.node_id,
        snapshot_every=settings.snapshot_commands or None,
        kept_entries=settings.kept_entries,
    )
    state, monitor = State(settings.values, settings.value_bytes), StallMonitor(settings.stacks)
    system.set_apply_callback(state.apply)
    system.set_snapshot_callbacks(state.create, state.restore)
    async with system, asyncio.TaskGroup() as group:
        tasks = [group.create_task(monitor.run())]
        store = Store(system, state, monitor)
        await system.spawn(lambda: store, name="store")
        if settings.snapshot_seconds:
            snapshots = store.take_snapshots(settings.snapshot_after, settings.snapshot_seconds)
            tasks.append(group.create_task(snapshots))
        print(system.listen, flush=True)
        await read_line()
        for task in tasks:
            task.cancel()


@program
def main() -> int:
    """Runs the node. Its log is a file next to its directory."""
    settings = Settings(**json.loads(sys.argv[1]))
    path = Path(settings.folder) / f"{settings.node_id}.log"
    with path.open("a", buffering=1, encoding="utf-8") as log, redirect_stderr(log):
        faulthandler.enable(log)
        logging.basicConfig(stream=log, level="INFO", format="%(created).3f %(levelname)s %(message)s")
        if settings.disk_bytes:
            slow_down(settings.disk_bytes)
        asyncio.run(run(settings))
        faulthandler.disable()
    return 0


if __name__ == "__main__":
    sys.exit(main())
