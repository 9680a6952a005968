"""A scheduler that runs on one cluster member at a time."""

from dataclasses import dataclass

from casty import Actor, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext, Request
from casty.types import Lease


@dataclass(frozen=True)
class Begin(Request[int | None]):
    """Start a run and reply with its number, or with None if the fencing token is stale."""

    token: int


class Runs(ReplicatedActor[Begin]):
    """A run counter that survives scheduler failovers."""

    def __init__(self) -> None:
        self.token = 0
        self.count = 0

    async def receive(self, msg: Begin, ctx: ReplicatedContext[Begin]) -> None:
        if msg.token >= self.token:
            self.token = msg.token
            self.count += 1
            ctx.reply(self.count, to=msg)


@dataclass(frozen=True)
class Tick:
    pass


class Scheduler(Actor[Tick]):
    """The report writer. As an ordinary actor, it is free to perform I/O."""

    def __init__(self, lease: Lease) -> None:
        self.lease = lease

    async def on_start(self) -> None:
        self.runs = await self.context.system.lookup("runs/report", Runs)
        self.context.send_every(2, Tick())

    async def receive(self, msg: Tick, ctx: Context[Tick]) -> None:
        if number := await self.runs.ask(Begin(self.lease.token)):
            print(f"report {number} is written on {ctx.system.node_id}", flush=True)


async def setup(system: DistributedActorSystem) -> None:
    system.replicate("runs", Runs)
    await system.singleton("scheduler", Scheduler, duration=6)
