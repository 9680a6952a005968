"""The application's log commands, apply callback, singleton and ordinary actors.

Each of them reports what it does to the `World`, which checks it.
"""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched
from typing import TYPE_CHECKING, Any

from casty import Actor, ApplicationError, Context, DistributedActorSystem
from casty.types import Lease, LogPosition

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

POISON = -1
"""The number of a command that raises `MemoryError` on every member."""

LEASE_SECONDS = 2.0
TICK_SECONDS = 0.5


@dataclass(frozen=True)
class Put:
    """A log command that adds its number to the `Ledger`."""

    number: int
    """The number of the call in `World.commands` that appended this command."""
    is_refused: bool
    """Whether the callback raises after it has counted the command."""


@dataclass(frozen=True)
class NewPut(Put):
    """The class that replaces `Put`, under the same wire name, in versions with the feature "field"."""

    note: str = ""


@dataclass(frozen=True)
class Tag(Put):
    """A command that only a version with the feature "type" knows."""


class Ledger:
    """A member's state machine for the apply callback: the numbers of all applied commands, in order."""

    def __init__(self, node: Node) -> None:
        self.numbers: list[int] = []
        self.index = 0
        """The log index of the last applied command."""
        self.error: Exception | None = None
        """An exception to raise for the next command, on this member only."""
        self._node = node
        self._world = node.world

    def attach(self, system: DistributedActorSystem) -> None:
        system.set_apply_callback(self._apply)
        if self._world.plan.has_chunks:
            system.set_snapshot_callbacks(self._create, lambda data: self._restore(b"".join(data)), chunks=True)
        else:
            system.set_snapshot_callbacks(self._create, self._restore)

    async def _apply(self, command: Any, at: LogPosition) -> None:
        world = self._world
        if (seconds := max(world.plan.apply_seconds, world.hangs_until - world.clock.now)) > 0:
            await asyncio.sleep(seconds)
        error = MemoryError() if command.number == POISON else self.error
        if error is not None:
            self._node.may_fail = True
            raise error
        self.numbers.append(command.number)
        self.index = at.index
        world.record_applied(self._node, command.number, at, len(self.numbers))
        if command.is_refused:
            raise ApplicationError("the ledger has only counted it")

    async def _create(self) -> bytes | Iterator[bytes]:
        await asyncio.sleep(self._world.snapshot_seconds)
        data = json.dumps([self.index, self.numbers]).encode()
        return map(bytes, batched(data, 100)) if self._world.plan.has_chunks else data

    def _restore(self, data: bytes) -> None:
        self.index, self.numbers = json.loads(data)


class Echo(Actor[list[Any]]):
    """An actor on each node that checks message order.

    A message is `[sender, sequence number, padding]`, and the reply is the sequence number.
    """

    def __init__(self, node: Node) -> None:
        self._world = node.world
        self._last: dict[str, int] = {}

    async def receive(self, msg: list[Any], ctx: Context[list[Any]]) -> None:
        sender, number, _ = msg
        if number <= (last := self._last.get(sender, -1)):
            self._world.violate("messages arrive once, and in order", f"{number} of {sender} follows {last}")
        self._last[sender] = number
        self._world.counts["messages to ordinary actors"] += 1
        ctx.reply(number)


class Scheduler(Actor[str]):
    """The singleton actor. A child does its work, and `on_start` may take longer than the lease duration."""

    def __init__(self, node: Node, lease: Lease, start_seconds: float) -> None:
        self._node = node
        self._lease = lease
        self._start_seconds = start_seconds
        node.world.record_holder(node, lease)

    async def on_start(self) -> None:
        await self.context.spawn(lambda: Flusher(self._node, self._lease))
        await asyncio.sleep(self._start_seconds)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        """Ignore the message."""


class Flusher(Actor[str]):
    """A child of the singleton that reports work periodically, and keeps doing so during a slow `on_stop`."""

    def __init__(self, node: Node, lease: Lease) -> None:
        self._node = node
        self._lease = lease

    async def on_start(self) -> None:
        self.context.send_every(TICK_SECONDS, "work")

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._node.world.record_work(self._node, self._lease)

    async def on_stop(self) -> None:
        if not self._node.told_to_leave.done():
            self._node.violate_if_healthy("keeps its leases", "the singleton stops", LEASE_SECONDS)
        for _ in range(4):
            await asyncio.sleep(TICK_SECONDS)
            self._node.world.record_work(self._node, self._lease)


class Worker(Actor[str]):
    """An actor for other nodes to watch, which replies with its own name."""

    def __init__(self, node: Node, label: str) -> None:
        self._node = node
        self._name = label

    async def on_start(self) -> None:
        self._node.workers.append(self._name)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(self._name)

    async def on_stop(self) -> None:
        self._node.workers.remove(self._name)
