"""One scheduler in a cluster. Each member can run it, and one does."""

from dataclasses import dataclass

from casty import Actor, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext, Request
from casty.types import Lease


@dataclass(frozen=True)
class Begin(Request[int | None]):
    """The reply is the number of the next run, or None if a later scheduler has begun one."""

    token: int


class Runs(ReplicatedActor[Begin]):
    """The state that must outlast a scheduler."""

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
    """An ordinary actor, so it may wait and call the outside."""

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
