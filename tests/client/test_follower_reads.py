"""Tests that a client with `reads="followers"` has a follower serve its queries and `observe` calls."""

import asyncio
import contextlib
from collections import Counter as Tally
from collections.abc import AsyncGenerator
from typing import Any

import pytest

import casty
from casty import Client, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.replicated.server.reads import Reads
from casty.testing import Cluster
from tests.client.actors import Add, Counter, Get, setup
from tests.network.inside import mesh_of
from tests.raft_host.inside import stall_entries
from tests.replicated.inside import calls_of, cut, engine_of, followers, now

pytestmark = pytest.mark.extended

FAULTS = ["kill", "stop", "freeze", "applies nothing", "loses the leader", "loses the client"]


class IncompatibleCounter(ReplicatedActor[Get]):
    """A version of `Counter` that cannot read the stored state, so a node that runs it never becomes ready."""

    count: list[str]

    def __init__(self) -> None:
        self.count = []

    async def receive(self, msg: Get, ctx: ReplicatedContext[Get]) -> None:
        ctx.reply(len(self.count))


async def connect(cluster: Cluster) -> Client:
    """Create a client that reads from followers, and give it time to choose one."""
    client = cluster.connect(reads="followers")
    await client.wait_ready(5)
    await asyncio.sleep(2)
    return client


async def inject(cluster: Cluster, fault: str, name: str) -> None:
    match fault:
        case "kill":
            await cluster.kill(name)
        case "stop":
            await cluster.stop(name)
        case "freeze":
            cluster.pause(name)
        case "applies nothing":
            stall_entries(cluster.systems[name], lambda: True)
        case "loses the leader":
            cluster.partition([name], cluster.systems.keys() - {name})
        case _:
            cut(cluster, name, "test")


@contextlib.asynccontextmanager
async def observing(client: Client) -> AsyncGenerator[list[int]]:
    """Run `observe` on the counter actor during the block, and yield a list that collects each value seen."""
    seen: list[int] = []

    async def observe() -> None:
        async for count in client.ref("counter", Counter).observe(Get()):
            seen.append(count)  # noqa: PERF401 (the test reads the list while it grows)

    async with asyncio.TaskGroup() as tasks:
        observer = tasks.create_task(observe())
        await asyncio.sleep(0.1)
        yield seen
        observer.cancel()


@pytest.mark.parametrize(("reads", "error"), [("follower", ValueError), (True, TypeError)])
def test_invalid_value_is_refused(reads: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="reads"):
        casty.connect(["10.0.0.1:7000"], reads=reads)
    with pytest.raises(error, match="reads"):
        casty.connect_blocking(["10.0.0.1:7000"], reads=reads)


async def test_follower_answers_after_the_clients_earlier_sends(
    cluster: Cluster, system: DistributedActorSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-133], CLIENT-8: A query that a follower answers sees every message that the same client sent
    before it.
    """
    client = await connect(cluster)
    assert client.follower_id in await followers(cluster)
    received = calls_of(monkeypatch, Reads, "receive")
    counter = client.ref("counter", Counter)
    async with observing(client) as seen:
        for count in range(1, 21):
            await counter.send(Add())
            assert await counter.ask(Get()) == count
        await asyncio.sleep(0.1)
    assert seen[-1] == 20
    assert {call[0] for call in received} == {engine_of(cluster.systems[str(client.follower_id)]).reads}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.slow_except("kill", "freeze", "applies nothing")
async def test_bad_follower_delays_one_query_briefly(
    cluster: Cluster, system: DistributedActorSystem, fault: str
) -> None:
    """[ACTOR-133], CLIENT-8: If the follower that a client reads from fails, at most one query is slow.

    The client switches to another node. No answer is stale, although another client wrote the value.
    """
    client = await connect(cluster)
    writer = cluster.connect()
    bad = client.follower_id
    assert bad is not None
    await inject(cluster, fault, bad)
    delays: list[float] = []
    for _ in range(30):
        count = await writer.ref("counter", Counter).ask(Add(), timeout=20)
        began = now()
        assert await client.ref("counter", Counter).ask(Get()) == count
        delays.append(now() - began)
        await asyncio.sleep(0.5)
    assert max(delays) < 0.7
    assert sum(delay > 0.1 for delay in delays) <= 1
    assert client.follower_id not in (None, bad)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.slow_except("stop", "loses *")
async def test_observer_leaves_a_bad_follower(
    cluster: Cluster, system: DistributedActorSystem, fault: str
) -> None:
    """[ACTOR-133], CLIENT-8: `observe` keeps yielding values after the follower that serves it fails.

    That holds even if the client sends no queries that would reveal the failure.
    """
    client = await connect(cluster)
    async with observing(client) as seen:
        await inject(cluster, fault, str(client.follower_id))
        await client.ref("counter", Counter).ask(Add())
        await asyncio.sleep(2.5)
        assert seen == [0, 1]


async def test_observer_does_not_go_back_when_it_moves_to_a_lagging_follower(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-133], CLIENT-8: `observe` never yields an older value after switching to a follower that lags.

    The leader serves it until that follower has caught up.
    """
    client = await connect(cluster)
    first = str(client.follower_id)
    (lagging,) = set(await followers(cluster)) - {first}
    is_stalled = True
    stall_entries(cluster.systems[lagging], lambda: is_stalled)
    counter = client.ref("counter", Counter)
    async with observing(client) as seen:
        await counter.ask(Add())
        await asyncio.sleep(0.1)
        await cluster.kill(first)
        await asyncio.sleep(0.5)
        assert (client.follower_id, seen) == (lagging, [0, 1])
        await counter.ask(Add())
        await asyncio.sleep(3)
        assert (client.follower_id, seen) == (None, [0, 1, 2])

        is_stalled = False
        await counter.ask(Add())
        await asyncio.sleep(3)
        assert (client.follower_id, seen) == (lagging, [0, 1, 2, 3])


@pytest.mark.parametrize("reason", ["unready", "no actors", "no offer"])
async def test_leader_answers_if_no_follower_offers(
    cluster: Cluster, system: DistributedActorSystem, reason: str
) -> None:
    """[ACTOR-133], CLIENT-8: The leader answers a client's queries if no follower offers to serve reads, as is
    the case in Casty 0.5.
    """
    await system.ref("counter", Counter).ask(Add())
    for name in await followers(cluster):
        if reason == "unready":
            with pytest.raises(TimeoutError, match="cannot read all of the store"):
                await cluster.restart(name, lambda system: system.replicate("counter", IncompatibleCounter))
        elif reason == "no actors":
            await cluster.restart(name, lambda system: None)
        else:
            mesh_of(cluster.systems[name]).serves_reads = lambda: False
    client = await connect(cluster)
    assert (client.follower_id, await client.ref("counter", Counter).ask(Get())) == (None, 1)


async def test_learner_serves_reads_until_it_is_removed(cluster: Cluster) -> None:
    """[ACTOR-133] A client reads from a learner, and falls back to the leader once the learner is removed."""
    system = await cluster.start(1, setup)
    client = await connect(cluster)
    counter = client.ref("counter", Counter)
    learner = await cluster.add_member()
    await system.change_members(learners=[learner])
    await asyncio.sleep(3)
    assert (await counter.ask(Add()), await counter.ask(Get()), client.follower_id) == (1, 1, learner)
    await system.change_members(remove=[learner])
    await asyncio.sleep(2)
    assert (client.follower_id, await counter.ask(Get())) == (None, 1)


async def test_clients_spread_out_again_after_a_rolling_restart(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-133]: After a rolling restart, clients again spread their reads over all followers.

    Each client ends up with two connections, having closed the others that it opened in the meantime.
    """
    clients = await asyncio.gather(*(connect(cluster) for _ in range(24)))
    for name in [*await followers(cluster), await cluster.leader()]:
        await cluster.stop(name)
        await asyncio.sleep(1)
        await cluster.restart(name)
    await asyncio.sleep(4)
    readers = Tally(client.follower_id for client in clients)
    assert readers.keys() == set(await followers(cluster))
    assert min(readers.values()) >= 4
    assert sum(len(mesh_of(member).clients.connections) for member in cluster.systems.values()) == 2 * 24
