"""A visit counter with one replicated actor per page.

What to try:

- Run `curl -X POST http://127.0.0.1:8000/visits/home` a few times in a second terminal. Each page has its own
  count.
- Type `kill` in the terminal of `casty dev` to crash the leader. The next request waits for the election, and
  no number is skipped or repeated.
- Type `kill` again. Without a majority, requests fail with HTTP 503 after 20 seconds, and the error says
  whether the visit might still be counted. Type `start` to recover.
"""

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
