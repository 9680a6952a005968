"""The application: commands in two versions, a state machine, and actors. They report to the world."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from casty import (
    Actor,
    ApplyError,
    CommandRefusedError,
    Context,
    DiskStateMachine,
    ResultLostError,
    StateMachine,
)
from casty.types import Lease, LogPosition

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

FEATURES = ("field", "type", "machine")
"""What a new version may add: `NewPut.note`, `Tag`, or the state machine `audit`."""

POISON = -1
"""The number of a command that no member can apply."""
UNREADABLE, REFUSED = -1, -2
ERRORS = {UNREADABLE: ResultLostError, REFUSED: ApplyError}
"""Two sizes of a result mean an error: only members know the result's type, or `apply` refuses the command."""

LEASE_SECONDS = 2.0
TICK_SECONDS = 0.5


@dataclass(frozen=True)
class Put:
    number: int
    """That of its call in the history."""
    size: int
    """Of its result, in bytes."""


@dataclass(frozen=True)
class NewPut(Put):
    """The next version of `Put`. It has the same name on the wire."""

    note: str = ""


@dataclass(frozen=True)
class Tag(Put):
    """A command that only the next version knows."""


@dataclass(frozen=True)
class Receipt:
    number: int


def result_of(command: Put) -> object:
    """A result that no other command has."""
    return Receipt(command.number) if command.size in ERRORS else [command.number, bytes(command.size)]


class Ledger(StateMachine[Any, Any]):
    """The numbers of all its commands, in order."""

    def __init__(self, node: Node) -> None:
        self.numbers: list[int] = []
        self.index = 0
        """Of the last command."""
        self.error: Exception | None = None
        """What the next command raises, on this member only."""
        self.diverges = False
        """Whether its results differ from those of the other members."""
        self._node = node

    async def apply(self, command: Any, at: LogPosition) -> object:
        world = self._node.world
        if world.apply_seconds:
            await asyncio.sleep(world.apply_seconds)
        error, self.error = MemoryError() if command.number == POISON else self.error, None
        if error is not None:
            self._node.may_fail = True
            raise error
        self.numbers.append(command.number)
        self.index = at.index
        world.note_applied(self._node, command.number, at, len(self.numbers))
        if command.size == REFUSED:
            raise CommandRefusedError("the ledger has only counted it")
        return "another result" if self.diverges else result_of(command)

    def snapshot(self) -> Any:
        return self._snapshot_slowly()

    async def _snapshot_slowly(self) -> bytes:
        await asyncio.sleep(self._node.world.snapshot_seconds)
        return self._encoded()

    def _encoded(self) -> bytes:
        return json.dumps([self.index, self.numbers]).encode()

    def restore(self, data: bytes) -> None:
        self.index, self.numbers = json.loads(data)


class DiskLedger(Ledger, DiskStateMachine[Any, Any]):
    """The same state, saved and restored in chunks."""

    def snapshot(self) -> Iterator[bytes]:
        yield self._encoded()

    def restore_chunks(self, chunks: Iterator[bytes]) -> None:
        self.restore(b"".join(chunks))


class Scheduler(Actor[str]):
    """The singleton. Its children do the work, and its start may outlast its lease."""

    def __init__(self, node: Node, lease: Lease, start_seconds: float) -> None:
        self._node = node
        self._lease = lease
        self._start_seconds = start_seconds
        node.world.note_holder(node, lease)

    async def on_start(self) -> None:
        await self.context.spawn(lambda: Flusher(self._node, self._lease))
        await asyncio.sleep(self._start_seconds)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        """It gets no messages."""


class Flusher(Actor[str]):
    """A child of the singleton. It works all the time, also for a while after it was told to stop."""

    def __init__(self, node: Node, lease: Lease) -> None:
        self._node = node
        self._lease = lease

    async def on_start(self) -> None:
        self.context.send_every(TICK_SECONDS, "work")

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._node.world.note_work(self._node, self._lease)

    async def on_stop(self) -> None:
        if not self._node.told_to_leave.done():
            self._node.require_unhealthy("keeps its leases", "the singleton stops", LEASE_SECONDS)
        for _ in range(4):
            await asyncio.sleep(TICK_SECONDS)
            self._node.world.note_work(self._node, self._lease)


class Worker(Actor[str]):
    """A member of a group. It answers with its name."""

    def __init__(self, node: Node, label: str) -> None:
        self._node = node
        self._name = label

    async def on_start(self) -> None:
        self._node.workers.append(self._name)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(self._name)

    async def on_stop(self) -> None:
        self._node.workers.remove(self._name)
