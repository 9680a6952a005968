"""A node that shuts down keeps its sends until an actor that is moving can take them."""

import asyncio

import pytest

from casty import Actor, ActorRef, Context, DistributedActorSystem
from casty.testing import Cluster


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["distributed", "singleton"])
async def test_sender_that_shuts_down_waits_for_a_graceful_move(cluster: Cluster, kind: str) -> None:
    """[ACTOR-54] [ACTOR-111]"""
    handled: list[tuple[str | None, int]] = []

    class SlowToSave(Actor[int]):
        stop_timeout = 20

        def __init__(self, *arguments: object) -> None:
            pass

        async def receive(self, msg: int, ctx: Context[int]) -> None:
            handled.append((ctx.system.node_id, msg))

        async def on_stop(self) -> None:
            await asyncio.sleep(8)

    def setup(system: DistributedActorSystem) -> None:
        if kind == "distributed":
            system.distribute("saver", SlowToSave)
        else:
            system.singleton("saver", SlowToSave)

    async def send(system: DistributedActorSystem, number: int) -> None:
        ref = system.ref("saver/1", SlowToSave) if kind == "distributed" else refs.get(0)
        refs[0] = ref or await system.lookup("saver", SlowToSave)
        await refs[0].send(number)

    refs: dict[int, ActorRef[int]] = {}
    await cluster.start(3, setup, shutdown_timeout=60)
    sender = await cluster.add_node(shutdown_timeout=60)
    await cluster.run_on(sender, lambda system: send(system, 0))
    await asyncio.sleep(2)
    stopping = asyncio.create_task(cluster.stop(handled[0][0]))
    await asyncio.sleep(1)
    await cluster.run_on(sender, lambda system: send(system, 1))
    await cluster.stop(sender)
    await stopping
    await asyncio.sleep(1)
    assert [number for _, number in handled] == [0, 1]


@pytest.mark.extended
async def test_cluster_that_stops_at_once_does_not_wait_for_a_singleton(cluster: Cluster) -> None:
    """[ACTOR-54] A non-member that stays cannot run the next instance."""

    class Sink(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            pass

    class Saver(Sink):
        def __init__(self, sink: ActorRef[int]) -> None:
            self.sink = sink

        async def on_stop(self) -> None:
            await asyncio.sleep(2)
            await self.sink.send(1)

    async def setup(system: DistributedActorSystem) -> None:
        await system.spawn(Saver, system.singleton("sink", lambda lease: Sink()))

    await cluster.start(3, setup)
    async with asyncio.timeout(15):
        await asyncio.gather(*map(cluster.stop, ("n1", "n2", "n3")))
