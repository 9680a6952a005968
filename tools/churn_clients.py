"""The clients that run inside each node of `tools/churn.py`, and record what they did."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any, Final

from churn_machines import Banks, Journaled

from casty import DistributedActorSystem
from casty.errors import CommitUncertainError, NotExecutedError, OverloadedError, SystemStoppedError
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

    async def _run(self, number: int, random: Random) -> None:
        plan = Plan(random, lambda: _choose_key(random))
        while not self.is_ending:
            op, key, argument = plan.next(number)
            operation = Operation(number, op, key, argument, time.monotonic(), None, "unknown")
            operation.node = str(self._system.node_id)
            self._file.write(to_line(operation))
            await self._complete(operation, random)
            self._file.write(to_line(operation))
            plan.learn(operation)
            await asyncio.sleep(random.uniform(*PAUSE_SECONDS))

    async def _complete(self, operation: Operation, random: Random) -> None:
        """Executes the operation, and notes the outcome. An error that must not occur becomes its value."""
        try:
            operation.value = await self._execute(operation, random)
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

    async def _execute(self, operation: Operation, random: Random) -> Any:
        """Members read their own state."""
        name, _ = KEYS[operation.key.partition("-")[0]]
        if operation.op == "get" and self._is_member:
            await self._system.read_barrier()
            return self._machines[name].state.get(operation.key)
        command = request_of(operation.op, operation.key, operation.argument) | {"id": id_of(operation)}
        if name == "bank":
            command["transfer"] = [*random.sample(range(Banks.ACCOUNTS), 2), random.randint(1, 50)]
        return await self._system.execute(command, to=name)


def _choose_key(random: Random) -> tuple[str, str]:
    """The kind and the name of a key that all nodes use now."""
    name = random.choice(tuple(KEYS))
    return KEYS[name][1], f"{name}-{time.monotonic() // KEY_SECONDS:.0f}"
