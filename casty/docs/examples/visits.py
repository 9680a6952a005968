"""A visit counter with one replicated actor per page."""

from dataclasses import dataclass

from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, Request


@dataclass(frozen=True)
class Visit(Request[int]):
    """Count a visit and reply with the new total."""


class Page(ReplicatedActor[Visit]):
    def __init__(self) -> None:
        self.visits = 0

    async def receive(self, msg: Visit, ctx: ReplicatedContext[Visit]) -> None:
        self.visits += 1
        ctx.reply(self.visits, to=msg)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("page", Page)
