"""The application on each node of the `distributed` stress test, with three types of distributed actor.

A `Room` logs its activity to a journal file, a `Counter` saves its count when it stops, and an `Idle` actor
only records that it was stopped.
"""

import asyncio
import itertools
import json
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, TextIO

from casty import Actor, CastyError, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.cluster.system import parts_of
from casty.types import Lease
from stress.distributed.journal import Record

HOOK_SECONDS: Final = 0.02
"""How long each handler and hook waits, as if for I/O, so that some are running when actors change hosts."""

SHUTDOWN_SECONDS: Final = 10.0
"""The `shutdown_timeout` of every node, which is Casty's default."""

_instance_numbers = itertools.count()


class Room(Actor[int]):
    """A distributed actor that writes its start, its stop and each message's sequence number to a journal."""

    def __init__(self, journal: TextIO, key: str, lease: Lease) -> None:
        self._journal = journal
        self._key = key
        self._lease = lease
        self._instance = next(_instance_numbers)

    async def on_start(self) -> None:
        self._record("start")
        await asyncio.sleep(HOOK_SECONDS)

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        await asyncio.sleep(HOOK_SECONDS)
        self._record("message", msg)
        ctx.reply(None)

    async def on_stop(self) -> None:
        await asyncio.sleep(HOOK_SECONDS)
        self._record("stop")

    def _record(self, event: Literal["start", "message", "stop"], number: int | None = None) -> None:
        now = time.monotonic()
        held_until = now + self._lease.seconds_left
        record = Record(
            now, event, self._key, os.getpid(), self._instance, self._lease.token, held_until, number
        )
        self._journal.write(f"{json.dumps(record)}\n")


class Checkpoint(ReplicatedActor[int | None]):
    """A replicated actor that stores the count of a `Counter` actor, and replies with it.

    An integer message sets the count, and None only reads it.
    """

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int | None, ctx: ReplicatedContext[int | None]) -> None:
        if msg is not None:
            self.count = msg
        ctx.reply(self.count)


class Counter(Actor[None]):
    """A distributed actor that counts messages in memory, starting from the count in its `Checkpoint`.

    When it stops, it first asks a `Room` actor, whose host may be stopping too, and then saves the count.
    """

    def __init__(self, key: str, lease: Lease) -> None:
        self._key = key
        self._count = 0

    async def on_start(self) -> None:
        self._checkpoint = self.context.system.ref(f"checkpoint/{self._key}", Checkpoint)
        self._count = await self._checkpoint.ask(None)

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        await asyncio.sleep(HOOK_SECONDS)
        self._count += 1
        ctx.reply(self._count)

    async def on_stop(self) -> None:
        with suppress(CastyError):  # the room's host may have stopped already
            await self.context.system.ref(f"room/{self._key}", Room).ask(0)
        await self._checkpoint.ask(self._count)


class Idle(Actor[None]):
    """An actor that only replies, and adds its key to `stopped` once its `on_stop` has completed."""

    def __init__(self, stopped: list[str], key: str, lease: Lease) -> None:
        self._stopped = stopped
        self._key = key

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        ctx.reply(None)

    async def on_stop(self) -> None:
        await asyncio.sleep(HOOK_SECONDS)
        self._stopped.append(self._key)


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, *, folder: str, hosts_idle: bool
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run a node that hosts the stress test's actors, and yield a function that reports its status.

    The status has what the node hosts, its Raft term, and whether it leads. It hosts `Idle` actors only with
    `hosts_idle`. Afterwards, a file in `folder` says how long the shutdown took and how many of those stopped.
    """
    parts = parts_of(system)
    stopped: list[str] = []

    def report() -> dict[str, Any]:
        raft = parts.raft_host.raft
        term = raft.status().term if raft is not None else None
        return {"hosting": parts.hosting(), "term": term, "is_leader": system.is_leader}

    with _open_output(folder, "journal") as journal:
        system.distribute("room", partial(Room, journal))
        system.distribute("counter", Counter)
        if parts.node.options.member:
            system.replicate("checkpoint", Checkpoint)
        if hosts_idle:
            system.distribute("idle", partial(Idle, stopped))
        async with system:
            yield report
            began = time.monotonic()
    shutdown = {"seconds": time.monotonic() - began, "stopped": len(stopped)}
    with _open_output(folder, "shutdown") as file:
        json.dump(shutdown, file)


def _open_output(folder: str, suffix: str) -> TextIO:
    """Create a file named after this process. It is line-buffered, so complete lines survive SIGKILL."""
    return Path(folder, f"{os.getpid()}.{suffix}").open("w", encoding="utf-8", buffering=1)
