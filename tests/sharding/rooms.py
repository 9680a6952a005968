"""`Room`, a distributed actor for tests, and `Journal`, which records what its instances do."""

import asyncio
from collections import defaultdict
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from casty import Actor, ActorRef, Context, DistributedActorSystem, Request
from casty.types import Lease

DURATION = 2.0

request_id: ContextVar[str] = ContextVar("request_id", default="none")


@dataclass(frozen=True)
class Where(Request[tuple[str, int]]):
    """A request that a `Room` actor answers with its node's id and the fencing token of its lease."""


@dataclass(frozen=True)
class Note(Request[int]):
    """A request that makes a `Room` actor sleep for `seconds`, record `number`, and reply with it."""

    number: int
    seconds: float = 0.0


@dataclass(frozen=True)
class Stop:
    """A message that makes a `Room` actor stop after `seconds`, or raise an exception if `fails` is true."""

    seconds: float = 0.0
    fails: bool = False


@dataclass(frozen=True)
class SelfRef(Request[ActorRef[Any]]):
    """A request that a `Room` actor answers with `ctx.self_ref`, the ref to its current instance."""


@dataclass(frozen=True)
class Relay(Request[tuple[str, int]]):
    """A request that a `Room` actor answers by asking `other` for its node id and fencing token."""

    other: ActorRef[Any]


type Message = Where | Note | Stop | SelfRef | Relay


@dataclass
class Journal:
    """A record of what the `Room` instances on all nodes did, with settings that delay or fail their hooks."""

    start_seconds: float = 0.0
    stop_seconds: float = 0.0
    failing_starts: int = 0
    notes: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    request_ids: list[str] = field(default_factory=list[str])
    leases: defaultdict[str, list[Lease]] = field(default_factory=lambda: defaultdict(list))
    """The lease of every instance that has started, by key."""
    running: set[Lease] = field(default_factory=set[Lease])
    has_stopped_one: asyncio.Event = field(default_factory=asyncio.Event)

    def host(self, system: DistributedActorSystem) -> None:
        """Register `Room` on a node as the distributed actor type "room", with this journal."""
        system.distribute("room", partial(Room, journal=self), duration=DURATION)


class Room(Actor[Message]):
    def __init__(self, key: str, lease: Lease, journal: Journal) -> None:
        self.key = key
        self.lease = lease
        self.journal = journal

    async def on_start(self) -> None:
        await asyncio.sleep(self.journal.start_seconds)
        if self.journal.failing_starts:
            self.journal.failing_starts -= 1
            raise OSError("the checkpoint is unavailable")
        self.journal.leases[self.key].append(self.lease)
        self.journal.running.add(self.lease)

    async def on_stop(self) -> None:
        try:
            await asyncio.sleep(self.journal.stop_seconds)
        finally:
            self.journal.running.discard(self.lease)
            self.journal.has_stopped_one.set()

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        match msg:
            case Where():
                ctx.reply((ctx.system.node_id, self.lease.token))
            case Note(number, seconds):
                if seconds:
                    await asyncio.sleep(seconds)
                self.journal.notes[self.key].append(number)
                self.journal.request_ids.append(request_id.get())
                ctx.reply(number)
            case Stop(seconds, fails):
                await asyncio.sleep(seconds)
                if fails:
                    raise RuntimeError("the room has failed")
                ctx.stop()
            case SelfRef():
                ctx.reply(ctx.self_ref)
            case Relay(other):
                ctx.reply(await other.ask(Where()))


def room(system: DistributedActorSystem, key: object) -> ActorRef[Message]:
    return system.ref(f"room/{key}", Room)


async def host_of(ref: ActorRef[Message]) -> str:
    """Return the id of the node that runs a room, waiting out a failover if necessary."""
    node_id, _ = await ref.ask(Where(), timeout=30)
    return node_id
