"""The node program: replicated actors, a worker, a journaling apply callback and recording clients."""

import asyncio
import itertools
import struct
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final
from zlib import crc32

import psutil

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext
from casty.cli.node.kv import KeyValue
from casty.cluster.system import parts_of
from conformance.history.operation import Operation, request_of, to_line
from conformance.history.plan import MIXES, Plan
from stress.nodes import EXPECTED
from stress.transfers.accounts import Auditor, Charge, account_class, charge
from stress.transfers.ballast import Crate

CLIENTS: Final = 2
"""The number of key-value clients on each node."""

PAUSE_SECONDS: Final = (0.0, 0.1)
"""The range of the random pause between two operations of a client."""

KEY_SECONDS: Final = 2.0
"""How long all clients use one set of keys. A key with a long history would be slow to check."""

ASK_SECONDS: Final = 10.0
"""The timeout of an operation. It outlasts an election, so a client gives up only without a quorum."""


class Journal:
    """The apply callback's state: a count of its commands, and a running checksum over them.

    Each line of the file holds the count, the checksum, and either the command or `restored`. Lines are written
    at once, so they survive SIGKILL. Two nodes with equal checksums at one count have applied the same
    commands.
    """

    STATE: Final = struct.Struct(">QI")

    def __init__(self, path: Path) -> None:
        self.count = 0
        self._checksum = 0
        self._file = path.open("x", buffering=1, encoding="ascii")

    def apply(self, command: str) -> None:
        self.count += 1
        self._checksum = crc32(command.encode(), self._checksum)
        self._file.write(f"{self.count} {self._checksum} {command}\n")

    def save(self) -> bytes:
        return self.STATE.pack(self.count, self._checksum)

    def restore(self, data: bytes) -> None:
        self.count, self._checksum = self.STATE.unpack(data)
        self._file.write(f"{self.count} {self._checksum} restored\n")


@dataclass(frozen=True)
class Get(Query[Any]):
    pass


class Key(ReplicatedActor[dict[str, Any] | Get]):
    """An actor that stores one key. It accepts the operations of `$kv`, which the suite's checker
    understands.
    """

    def __init__(self) -> None:
        self.state = KeyValue().snapshot()

    async def receive(self, msg: dict[str, Any] | Get, ctx: ReplicatedContext[dict[str, Any] | Get]) -> None:
        values = KeyValue()
        values.restore(self.state)
        if isinstance(msg, Get):
            ctx.reply(values.get(ctx.key))
        else:
            ctx.reply(values.apply(msg))
            self.state = values.snapshot()


def id_of(operation: Operation) -> str:
    """Return the id that links an operation's two lines in the history file."""
    return f"{operation.client}@{operation.called!r}"


class Clients:
    """The key-value clients of one node. Each sends one operation at a time, and records it in a history file.

    An operation is written once before it starts, with an unknown outcome, and again when it finishes. Its
    outcome therefore stays unknown if the node is killed.
    """

    def __init__(self, system: DistributedActorSystem, files: str, first: int) -> None:
        """Create clients numbered from `first`. The caller keeps the numbers unique across processes."""
        self._system = system
        self._file = Path(f"{files}.history").open("x", buffering=1, encoding="utf-8")  # noqa: SIM115
        self._acknowledged = Path(f"{files}.acknowledged").open("x", buffering=1, encoding="ascii")  # noqa: SIM115
        self._numbers = range(first, first + CLIENTS)
        self.is_stopping = False
        """Set this to stop each client after its current operation."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._append())
            for number in self._numbers:
                group.create_task(self._run(number, Random(number)))

    async def _append(self) -> None:
        """Append commands for the apply callback while this node leads, so that they mix with the actors'
        batches.
        """
        numbers = itertools.count()
        while not self.is_stopping:
            command = f"{self._numbers[0]}-{next(numbers)}"
            try:
                if self._system.is_leader and await self._system.append_command(command):
                    self._acknowledged.write(f"{command}\n")
            except EXPECTED:
                pass
            await asyncio.sleep(max(PAUSE_SECONDS))

    async def _run(self, number: int, rng: Random) -> None:
        plan = Plan(rng, lambda: _choose_key(rng))
        while not self.is_stopping:
            op, key, argument = plan.next(number)
            operation = Operation(number, op, key, argument, time.monotonic(), None, "unknown")
            operation.node = str(self._system.node_id)
            self._file.write(to_line(operation))
            await self._complete(operation)
            self._file.write(to_line(operation))
            plan.learn(operation)
            await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))

    async def _complete(self, operation: Operation) -> None:
        """Send an operation and record its outcome in place. An unexpected error is stored as its value."""
        key = self._system.ref(f"key/{operation.key}", Key)
        message = (
            Get() if operation.op == "get" else request_of(operation.op, operation.key, operation.argument)
        )
        try:
            operation.value = await key.ask(message, timeout=ASK_SECONDS)
        except EXPECTED as error:
            if error.effect != "no":
                return
            operation.outcome = "failed"
        except Exception as error:
            operation.value = repr(error)
            return
        else:
            operation.outcome = "ok"
        operation.returned = time.monotonic()


def _choose_key(rng: Random) -> tuple[str, str]:
    """Return the kind and name of a random key from the set that all nodes currently use."""
    kind = rng.choice(tuple(MIXES))
    return kind, f"{kind}-{time.monotonic() // KEY_SECONDS:.0f}"


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, files: str, first_client: int, version: int
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run the node and its clients, and yield a function that returns the node's status report.

    `files` is the path prefix of the files that they write.
    """
    journal = Journal(Path(f"{files}.journal"))
    system.set_apply_callback(journal.apply)
    system.set_snapshot_callbacks(journal.save, journal.restore)
    system.replicate("key", Key)
    system.replicate("crate", Crate)
    system.replicate("account", account_class(version))
    system.worker(Charge, partial(charge, Path(f"{files}.charges")))
    await system.spawn(Auditor, name="auditor", node=system)
    clients = Clients(system, files, first_client)

    def report() -> dict[str, Any]:
        members = system.members
        # A node counts as connected to itself only if the configuration names its current storage id.
        own = [
            each.storage_id.hex() for each in members if each.node_id == system.node_id and each.is_connected
        ]
        raft = parts_of(system).raft_host.raft
        snapshot = raft and raft.snapshot
        return {
            "term": raft.status().term if raft else 0,
            "is_leader": system.is_leader,
            "is_ready": system.health().is_ready,
            "committed": raft.commit_index if raft else 0,
            "snapshot": snapshot.last_included_index if snapshot else 0,
            "store": own[0] if own else "",
            "members": [[each.node_id, each.role, each.storage_id.hex()] for each in members],
            "commands": journal.count,
            "tasks": len(asyncio.all_tasks()),
            "memory": psutil.Process().memory_info().rss,
        }

    async with system:
        working = asyncio.create_task(clients.run())
        yield report
    clients.is_stopping = True
    await working
