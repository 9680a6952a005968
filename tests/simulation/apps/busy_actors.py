"""Ordinary actors whose handlers take CPU time, on the node that must keep sending heartbeats (ACTOR-4)."""

import asyncio

from casty import Actor, Context
from tests.simulation.apps.load import new_name, step_seconds
from tests.simulation.apps.node import Node
from tests.simulation.apps.world import World

GUARANTEE = "ACTOR-4"
HANDLER_SECONDS = 0.005
MESSAGES = 800
"""The whole backlog takes several election timeouts."""

WRITE_SECONDS = 0.6
"""How much the backlog may delay a write, which needs about a dozen iterations of the leader's event loop."""


class Busy(Actor[int]):
    """Spends virtual CPU time on each message, and records the message."""

    def __init__(self, node: Node, handled: list[int]) -> None:
        self._node = node
        self._handled = handled

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self._node.process.loop.work(HANDLER_SECONDS)
        self._handled.append(msg)


def busy_actors(world: World) -> None:
    """Give the leader's actors a backlog, and require that it stays leader and that durable writes continue.

    The event counts as harmless, so the other workloads check that no lease is lost.
    """
    leader = world.leader
    assert leader is not None, "the cluster is healthy"
    actor_count = world.rng.choice((4, 40, MESSAGES))
    numbers = range(MESSAGES // actor_count)
    handled: list[list[int]] = [[] for _ in range(actor_count)]

    async def write_during_backlog(node: Node) -> None:
        system = node.started
        actors = [await system.spawn(Busy, node, each) for each in handled]
        for number in numbers:
            for actor in actors:
                await actor.send(number)
        durable = system.ref(new_name(world))
        while sum(map(len, handled)) < MESSAGES:
            await durable.ask(["add"], timeout=step_seconds(world) + WRITE_SECONDS)
            world.counts["writes beside busy actors"] += 1
            if world.leader is not leader:
                world.violate(GUARANTEE, f"{node.name} lost its leadership to {actor_count} busy actors")
        await durable.ask(["stop"])
        await asyncio.gather(*map(system.stop, actors))

    failure = world.try_on(leader, write_during_backlog)
    if failure is not None:
        world.fail(GUARANTEE, f"beside {actor_count} busy actors: {failure}")
    if any(each != list(numbers) for each in handled):
        world.fail(GUARANTEE, "a busy actor handled its messages out of order")
