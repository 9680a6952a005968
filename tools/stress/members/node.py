"""What runs in each node: state machines that write a journal, and clients that record their operations."""

from __future__ import annotations

import asyncio
import json
import struct
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, Final
from zlib import crc32

from casty import DistributedActorSystem, StateMachine
from casty.cli.node.kv import KeyValue
from casty.errors import CommitUncertainError, NotExecutedError, OverloadedError, SystemStoppedError
from casty.types import LogPosition
from conformance.history.operation import Operation, request_of, to_line
from conformance.history.plan import Plan

CLIENTS: Final = 2
"""On each node."""

PAUSE_SECONDS: Final = (0.0, 0.1)
"""Between two operations of a client."""

KEY_SECONDS: Final = 2.0
"""So long the clients of all nodes use the same keys. The check of a key with a long history takes long."""

KEYS: Final = {
    "register": ("kv", "register"),
    "counter": ("kv", "counter"),
    "text": ("kv", "text"),
    "bank": ("bank", "counter"),
}
"""The keys in use, without their numbers: the state machine of each, and the kind of its operations."""


class Journal:
    """The index of the last command, and a checksum of all commands in their order.

    Each line has both and the command's id, or `restored`. It survives SIGKILL, because it is written at once.
    If two nodes have the same checksum at one index, they were given the same commands up to there.
    """

    HEAD: Final = struct.Struct(">QI")

    def __init__(self, path: Path) -> None:
        self._index = self._checksum = 0
        self._file = path.open("x", buffering=1, encoding="ascii")

    def add(self, index: int, command: str) -> None:
        self._index, self._checksum = index, crc32(command.encode(), self._checksum)
        self._file.write(f"{self._index} {self._checksum} {command}\n")

    def save(self) -> bytes:
        return self.HEAD.pack(self._index, self._checksum)

    def restore(self, data: bytes) -> None:
        self._index, self._checksum = self.HEAD.unpack(data)
        self._file.write(f"{self._index} {self._checksum} restored\n")


class Journaled(StateMachine[dict[str, Any], Any]):
    """A state machine that writes its commands to the journal. All of one node have the same journal.

    Its snapshots contain the place in the journal, so the nodes' journals differ if the snapshots of two state
    machines are not from the same index.
    """

    __slots__ = ("_journal", "state")

    def __init__(self, state: KeyValue | Banks, journal: Journal) -> None:
        self.state = state
        self._journal = journal

    def apply(self, command: dict[str, Any], at: LogPosition, /) -> Any:
        self._journal.add(at.index, command["id"])
        return self.state.apply(command)

    def snapshot(self) -> bytes:
        return self._journal.save() + self.state.snapshot()

    def restore(self, data: bytes, /) -> None:
        self._journal.restore(data[: Journal.HEAD.size])
        self.state.restore(data[Journal.HEAD.size :])


class Banks:
    """Banks by key. Each has five accounts, between which money moves, and counts the transfers.

    `incr` is a transfer and `get` reads all balances. Both return the number of transfers, so a bank must
    behave like a counter. If the total has changed, they return a text instead.
    """

    ACCOUNTS: Final = 5
    BALANCE: Final = 100
    """Of each account, in the beginning."""

    def __init__(self) -> None:
        self._banks: dict[str, list[int]] = {}
        """The number of transfers, and the balances."""

    def get(self, key: str) -> int | str | None:
        if key not in self._banks:
            return None
        count, *balances = self._banks[key]
        is_complete = sum(balances) == self.ACCOUNTS * self.BALANCE
        return count if is_complete else f"a total of {sum(balances)} after {count} transfers"

    def apply(self, command: dict[str, Any]) -> int | str | None:
        key = command["key"]
        if command["op"] == "incr":
            bank = self._banks.setdefault(key, [0, *[self.BALANCE] * self.ACCOUNTS])
            source, target, amount = command["transfer"]
            bank[0] += 1
            bank[1 + source] -= amount
            bank[1 + target] += amount
        return self.get(key)

    def snapshot(self) -> bytes:
        return json.dumps(self._banks).encode()

    def restore(self, data: bytes) -> None:
        self._banks = json.loads(data)


def id_of(operation: Operation) -> str:
    """The id of the operation's command in the journals."""
    return f"{operation.client}@{operation.called!r}"


class Clients:
    """Clients that send one operation after the other.

    Each operation has a line in the file before it begins, with an unknown outcome, and another one when it has
    ended. So the outcome stays unknown if the node is killed.
    """

    def __init__(
        self,
        system: DistributedActorSystem,
        machines: Mapping[str, Journaled],
        path: Path,
        *,
        first: int,
        is_member: bool,
    ) -> None:
        """`first` is the number of the first client. No other process has clients with these numbers."""
        self._system = system
        self._machines = machines
        self._file = path.open("x", buffering=1, encoding="utf-8")
        self._numbers = range(first, first + CLIENTS)
        self._is_member = is_member
        self.is_ending = False
        """Set it to end them after their next operation."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for number in self._numbers:
                group.create_task(self._run(number, Random(number)))

    async def _run(self, number: int, rng: Random) -> None:
        plan = Plan(rng, lambda: _choose_key(rng))
        while not self.is_ending:
            op, key, argument = plan.next(number)
            operation = Operation(number, op, key, argument, time.monotonic(), None, "unknown")
            operation.node = str(self._system.node_id)
            self._file.write(to_line(operation))
            await self._complete(operation, rng)
            self._file.write(to_line(operation))
            plan.learn(operation)
            await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))

    async def _complete(self, operation: Operation, rng: Random) -> None:
        """Executes the operation, and notes the outcome. An error that must not occur becomes its value."""
        try:
            operation.value = await self._execute(operation, rng)
        except CommitUncertainError:
            return
        except (NotExecutedError, OverloadedError, SystemStoppedError):
            operation.outcome = "failed"
        except Exception as error:
            operation.value = repr(error)
            return
        else:
            operation.outcome = "ok"
        operation.returned = time.monotonic()

    async def _execute(self, operation: Operation, rng: Random) -> Any:
        """Members read their own state."""
        name, _ = KEYS[operation.key.partition("-")[0]]
        if operation.op == "get" and self._is_member:
            await self._system.read_barrier()
            return self._machines[name].state.get(operation.key)
        command = request_of(operation.op, operation.key, operation.argument) | {"id": id_of(operation)}
        if name == "bank":
            command["transfer"] = [*rng.sample(range(Banks.ACCOUNTS), 2), rng.randint(1, 50)]
        return await self._system.execute(command, to=name)


def _choose_key(rng: Random) -> tuple[str, str]:
    """The kind and the name of a key that all nodes use now."""
    name = rng.choice(tuple(KEYS))
    return KEYS[name][1], f"{name}-{time.monotonic() // KEY_SECONDS:.0f}"


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, files: str, first_client: int, is_member: bool
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Runs the node and its clients. `files` is the path of the journal and the history, without a suffix."""
    journal = Journal(Path(f"{files}.journal"))
    machines = {"kv": Journaled(KeyValue(), journal), "bank": Journaled(Banks(), journal)}
    for name, machine in machines.items():
        system.replicate(name, machine)
    clients = Clients(system, machines, Path(f"{files}.history"), first=first_client, is_member=is_member)

    def report() -> dict[str, Any]:
        members = system.members
        # A node counts as connected to itself only if the configuration names its present store id.
        own = [each.store_id.hex() for each in members if each.node_id == system.node_id and each.is_connected]
        return {
            "store": own[0] if own else "",
            "members": [[each.node_id, each.role, each.store_id.hex()] for each in members],
        }

    async with system:
        working = asyncio.create_task(clients.run())
        yield report
    clients.is_ending = True
    await working
