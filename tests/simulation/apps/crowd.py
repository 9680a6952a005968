"""A replicated actor for generating load and filling disks. Its work consumes virtual time."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from casty import Client, DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, Table
from casty.testing.sim.process import Process

if TYPE_CHECKING:
    from tests.simulation.apps.world import World

WORK_SECONDS = 0.002
"""The virtual CPU time of one step of work in a message, timer or query."""


@dataclass(frozen=True)
class Count(Query[int]):
    """A query for the actor's counter plus its number of rows."""


@dataclass(frozen=True)
class Report(Query[bytes]):
    """A query that takes `steps` steps of work and returns `size` bytes. `number` makes it distinct."""

    number: int
    size: int = 0
    steps: int = 1


type Message = list[Any] | Count | Report


class Crowd(ReplicatedActor[Message]):
    """An actor with a counter and a table, which replies with the counter plus the number of rows.

    `add_crowd` creates a subclass for each member.
    """

    world: World
    process: Process

    def __init__(self) -> None:
        self.count = 0
        self.rows = Table[int, bytes]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Report(_, size, steps):
                self._work("queries", steps)
                ctx.reply(bytes(size))
            case ["add"]:
                self.count += 1
            case ["work"]:
                self._work("messages")
                self.count += 1
            case ["mark", int(key), int(steps)]:
                self._work("messages", steps)
                self.rows[key] = b""
            case ["marks"]:
                ctx.reply(list(self.rows))
            case ["after", [*delays], later]:
                for delay in delays:
                    ctx.send_after(delay, later)
            case ["send", str(receiver), int(times), sent]:
                for _ in range(times):
                    await ctx.ref(receiver).send(sent)
            case ["put", int(key), int(size)]:
                self.rows[key] = bytes(size)
            case ["zeros"]:
                ctx.reply(self._count_zeros())
            case ["clear"]:
                self.rows.clear()
            case ["stop"]:
                ctx.stop()
            case _:
                pass
        ctx.reply(self.count + len(self.rows))

    def _count_zeros(self) -> int:
        """Count the zero bytes in all rows. Like careless user code, return -1 if a read fails."""
        try:
            return sum(row.count(0) for row in self.rows.values())
        except Exception:
            return -1

    def _work(self, kind: str, steps: int = 1) -> None:
        self.process.loop.work(steps * WORK_SECONDS)
        self.world.counts[f"flood: {kind}"] += 1


def add_crowd(system: DistributedActorSystem | Client, world: World, member: Process | None) -> None:
    system.register_type(Count)
    system.register_type(Report)
    if member is not None and isinstance(system, DistributedActorSystem):
        system.replicate("crowd", type("Crowd", (Crowd,), {"world": world, "process": member}))
