"""A query waits for the due timers of the actors that it reads."""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

from casty import DistributedActorSystem, ReplicatedActor
from casty.testing import Cluster
from tests.replicated.inside import cut, delay_timers, followers, store_of
from tests.replicated.scripts import ADD, COUNT, Context, Do, Read, Scripted, World, do, read, setup

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _late_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    delay_timers(monkeypatch, lambda: 3600)


async def set_overdue_timers(system: DistributedActorSystem, count: int = 1, message: object = ADD) -> None:
    def start(self: Scripted, ctx: Context) -> None:
        for _ in range(count):
            ctx.send_after(1, message)
        ctx.send_after(600, ADD)

    await system.ref("it/1").ask(do(start))
    await asyncio.sleep(2)


async def count_on(cluster: Cluster, node: str) -> int:
    return await cluster.run_on(node, lambda member: member.ref("it/1").ask(COUNT, timeout=30))


async def counts_on_members(cluster: Cluster) -> list[int]:
    return await asyncio.gather(*(count_on(cluster, node) for node in cluster.systems))


@pytest.mark.parametrize("caller", ["leader", "follower", "node", "client"])
async def test_due_timers_fire_before_a_query_or_an_observers_first_answer(
    cluster: Cluster, system: DistributedActorSystem, client: Any, caller: str
) -> None:
    """[ACTOR-71], REPLICA-20: This includes the timers of an actor that the query only asks."""
    members = {"leader": await cluster.leader(), "follower": (await followers(cluster))[0]}

    async def call(function: Any) -> Any:
        if caller in members:
            return await cluster.run_on(members[caller], function)
        return await function(client if caller == "client" else system)

    async def first_observed(source: Any) -> int:
        async with aclosing(source.ref("it/1").observe(COUNT)) as counts:
            return await anext(counts)

    await set_overdue_timers(system, 200)
    assert await call(lambda source: source.ref("it/1").ask(COUNT)) == 200
    await set_overdue_timers(system)
    nested = read(lambda self, ctx: ctx.ref("it/1").ask(COUNT))
    assert await call(lambda source: source.ref("it/2").ask(nested)) == 201
    await set_overdue_timers(system)
    assert await call(first_observed) == 202


async def test_a_query_waits_for_a_timer_across_a_leader_change(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """REPLICA-20: The leader fires the timer, but loses its majority before that is committed."""
    leader = await cluster.leader()
    others = await followers(cluster)
    is_cut = asyncio.Event()

    def add_and_partition(self: Scripted, ctx: Context) -> None:
        self.value = (self.value or 0) + 1
        if not is_cut.is_set():
            is_cut.set()
            for other in others:
                cut(cluster, leader, other)

    await set_overdue_timers(system, message=do(add_and_partition))
    counts = asyncio.ensure_future(counts_on_members(cluster))
    await asyncio.sleep(10)
    assert await cluster.leader() != leader
    cluster.heal()
    assert await counts == [1, 1, 1]


async def test_a_query_does_not_wait_for_a_paused_timer_or_that_of_another_actor(world: World) -> None:
    """[ACTOR-71], REPLICA-20"""
    await world.start()
    await set_overdue_timers(world.client)
    assert await world.ask("it/2", COUNT) == 0
    await world.operate("pause", name="it")
    assert await counts_on_members(world.cluster) == [0, 0, 0]
    await world.operate("resume", name="it")
    assert await world.ask("it/1", COUNT) == 1


class TakesText(ReplicatedActor[Do | Read | str]):
    __init__ = Scripted.__init__
    receive = Scripted.receive


@pytest.mark.usefixtures("failing_actors")
async def test_a_blocked_timer_neither_holds_up_a_query_nor_makes_it_write(world: World) -> None:
    """[ACTOR-71], REPLICA-20: The new version does not accept the first timer's message."""
    await world.start(lambda system: system.replicate("it", TakesText), accept_unreadable=True)
    await set_overdue_timers(world.client, message="text")
    await set_overdue_timers(world.client)
    await world.deploy(setup)
    assert await counts_on_members(world.cluster) == [1, 1, 1]
    revision = store_of(world.cluster.systems["n1"]).revision
    assert await counts_on_members(world.cluster) == [1, 1, 1]
    assert store_of(world.cluster.systems["n1"]).revision == revision


async def test_a_query_is_answered_beside_a_timer_that_is_always_due(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """REPLICA-20: Only the timers that were due when the query arrived count."""
    await system.ref("it/1").ask(do(lambda self, ctx: ctx.send_every(0.001, ADD)))
    for count, node in enumerate(cluster.systems, 1):
        await asyncio.sleep(1)
        assert await count_on(cluster, node) == count


async def test_the_leader_fires_no_timer_early_on_request(world: World) -> None:
    """REPLICA-20"""
    await world.start()
    await set_overdue_timers(world.client)
    assert await world.operate("fire", actors=["it/1"], time=1 << 62) == {}
    assert (await world.operate("outbox"))["timers"] == 1
    assert "does not name" in (await world.operate("fire", actors=["$jobs/x"], time=0))["text"]
