"""`Hostile`: a replicated actor whose handlers loop, run slowly or crash the process."""

import contextlib
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from casty import Client, DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext
from tests.replicated.inside import engine_of

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

LIMIT_SECONDS = 0.25
"""The transaction time limit, which is half the nodes' election timeout."""

FORGED = "x\nINFO forged"


@dataclass(frozen=True)
class Peek(Query[int]):
    """A query that performs `act` and returns the number of acts that messages have committed."""

    act: str = "nothing"


type Message = list[Any] | Peek


class Hostile(ReplicatedActor[Message]):
    """An actor that misbehaves on request. `add_hostile` creates a subclass for each member."""

    node: Node

    def __init__(self) -> None:
        self.acts = 0

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Peek(act):
                self._act(act)
            case ["message", str(act)]:
                self.acts += 1
                self._act(act)
            case ["timer", str(act)]:
                ctx.send_after(0.3, ["message", act])
            case ["repeating timer", str(act)]:
                ctx.send_every(0.3, ["message", act])
            case ["sent message", str(act)]:
                await ctx.self_ref.send(["message", act])
            case ["raise", str(text)]:
                raise ValueError(text)
            case ["stop"]:
                ctx.stop()
            case _:
                self.node.world.violate("a rejected request does not run", f"{msg!r:.80}")
        ctx.reply(self.acts)

    def _act(self, act: str) -> None:
        node = self.node
        world = self.node.world
        world.counts[f"hostile act: {act}"] += 1
        match act:
            case "loop":
                self._loop()
            case "loop and catch":
                with contextlib.suppress(BaseException):
                    self._loop()
            case "be slow":
                self._block(0.96 * LIMIT_SECONDS)
            case "refused":
                world.violate("a rejected request does not run", "a query has run")
            case "crash":
                _crash(node)
            case "be unlucky" if world.is_kill_due:
                world.is_kill_due = False
                _crash(node)
            case _:
                pass

    def _loop(self) -> None:
        """Simulate an endless loop by invoking the time limit's interrupt, since virtual time has
        no signals.
        """
        self._block(LIMIT_SECONDS)
        engine_of(self.node.started).time_limit.interrupt(sys._getframe())
        self.node.world.violate("a loop is interrupted", f"it keeps running on {self.node.name}")

    def _block(self, seconds: float) -> None:
        self.node.process.loop.work(seconds)
        self.node.process.pause(seconds)  # excuses late calls from this node's own workloads


def _crash(node: Node) -> None:
    """Simulate a crash of the node's process at this point.

    Python must finish the current event loop iteration, so its network and disk writes are discarded.
    """
    world = node.world
    process = node.process
    if node.has_crashed:
        return
    node.has_crashed = True
    world.counts["crashes in a message"] += 1
    vars(process.files)["write"] = lambda fd, data, offset: None
    for end in node.host.interface.ends:
        vars(end)["write"] = len
    process.pause(1.0)
    world.clock.after(0, lambda: world.kill(node.host, power=False))


def add_hostile(system: DistributedActorSystem | Client, member: Node | None) -> None:
    system.register_type(Peek)
    if member is not None and isinstance(system, DistributedActorSystem):
        system.replicate("hostile", type("Hostile", (Hostile,), {"node": member}))
