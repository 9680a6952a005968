"""What runs in each node: a large state machine, and an actor that answers the clients."""

from __future__ import annotations

import asyncio
import logging
import struct
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from zlib import crc32

from casty import Actor, Context, DistributedActorSystem
from casty.errors import CastyError, CommitUncertainError, OverloadedError
from stress.measures import StallMonitor, resident_bytes

logger = logging.getLogger(__name__)

_HEAD = struct.Struct(">QI")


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
        return {
            "stall": stall,
            "queued": queued,
            "memory": resident_bytes(),
            "snapshots": snapshots,
            "leader": self._system.leader_id,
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


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, values: int, value_bytes: int, snapshots: list[float], stacks: float
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Runs the node.

    `snapshots` has the seconds before the first snapshot and between two; 0 means no snapshots. If the event
    loop stalls for `stacks` seconds, all stacks are logged.
    """
    state, monitor = State(values, value_bytes), StallMonitor(stacks)
    system.set_apply_callback(state.apply)
    system.set_snapshot_callbacks(state.create, state.restore)
    async with system, asyncio.TaskGroup() as group:
        tasks = [group.create_task(monitor.run())]
        store = Store(system, state, monitor)
        await system.spawn(lambda: store, name="store")
        if all(snapshots):
            tasks.append(group.create_task(store.take_snapshots(*snapshots)))
        yield dict
        for task in tasks:
            task.cancel()
