"""Observers: queries that are answered again after each change of their actor."""

import asyncio
from contextlib import aclosing
from contextvars import ContextVar
from typing import Any

import pytest

from casty import ActorFailedError, Client, DistributedActorSystem
from casty.replicated.execution.executor import Executor
from casty.replicated.scheduling import scheduler
from casty.testing import Cluster
from tests.replicated.inside import calls_of
from tests.replicated.scripts import ADD, COUNT, NOTES, STOP, Scripted, World, do, note, read, setup

USER: ContextVar[str] = ContextVar("user", default="")


@pytest.mark.extended
@pytest.mark.parametrize("is_member", [False, True])
async def test_an_observer_follows_the_actor_over_failovers(world: World, is_member: bool) -> None:
    """[ACTOR-60], REPLICA-11: An unchanged actor yields nothing, and a slow reader skips
    intermediate replies.
    """
    await world.start()
    seen: list[int] = []

    async def observe(system: DistributedActorSystem) -> None:
        async for notes in (await system.lookup("it", Scripted)).observe(NOTES):
            seen.append(len(notes))
            await asyncio.sleep(3)
            if len(notes) == 21:
                return

    follower = next(name for name, system in world.cluster.systems.items() if not system.is_leader)
    observer = asyncio.create_task(
        world.cluster.run_on(follower, observe) if is_member else observe(world.client)
    )
    await asyncio.sleep(60)
    await world.ask("it", note(0))
    await asyncio.sleep(1)
    for number in range(20):
        await world.ask("it", note(number))
    await world.fail_over()
    await observer
    assert seen == [0, 1, 21]


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_each_kind_of_change_wakes_an_observer(client: Client) -> None:
    """[ACTOR-60], REPLICA-4: Row changes, the completion of a failed timer, and deletion all count
    as changes.
    """
    ref = client.ref("it", Scripted)
    state = read(lambda self, ctx: (ctx.is_new, len(self.rows), self.value and self.value.is_done))
    failing = do(lambda self, ctx: 1 // 0)
    changes = [
        (do(lambda self, ctx: None), (False, 0, None)),
        (do(lambda self, ctx: self.rows.update(a=1)), (False, 1, None)),
        (do(lambda self, ctx: setattr(self, "value", ctx.send_after(2, failing))), (False, 1, False)),
        (do(lambda self, ctx: None), (False, 1, True)),
        (STOP, (True, 0, None)),
    ]
    async with aclosing(ref.observe(state)) as states:
        assert await anext(states) == (True, 0, None)
        for message, expected in changes:
            waiting = asyncio.ensure_future(anext(states))
            await asyncio.sleep(0.1)
            await ref.ask(message)
            assert await asyncio.wait_for(waiting, 3) == expected
    with pytest.raises(ActorFailedError, match="ZeroDivisionError"):
        await anext(ref.observe(read(lambda self, ctx: 1 // 0)))


@pytest.mark.extended
async def test_equal_observers_share_one_run(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-71], REPLICA-11: Observers whose context variables differ do not share a run."""
    await cluster.start(3, setup, context=[USER])
    query, counts = read(lambda self, ctx: (USER.get(), self.value)), {"ann": 500, "bob": 500}
    async with cluster.connect() as first, cluster.connect() as second:
        browsers: list[Any] = []
        for user, client in (("ann", first), ("ann", second), ("bob", first), ("bob", second)):
            USER.set(user)
            browsers += (new := [client.ref("it", Scripted).observe(query) for _ in range(counts[user] // 2)])
            await asyncio.gather(*map(anext, new))
        updates = asyncio.gather(*map(anext, browsers))
        await asyncio.sleep(2)
        runs = calls_of(monkeypatch, Executor, "run")
        await first.ref("it", Scripted).ask(ADD)
        assert await updates == [(user, 1) for user, count in counts.items() for _ in range(count)]
        assert len(runs) == 1 + len(counts)


@pytest.mark.extended
async def test_one_change_with_many_observers_does_not_block_the_event_loop(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-71], REPLICA-15: Each observer has a different query, so each needs its own run."""
    monkeypatch.setattr(scheduler, "SLICE_STEPS", 64)
    ref = client.ref("it", Scripted)
    browsers = [ref.observe(read(lambda self, ctx: self.value)) for _ in range(500)]
    await asyncio.gather(*map(anext, browsers))
    updates = asyncio.gather(*map(anext, browsers))
    await asyncio.sleep(2)
    runs = calls_of(monkeypatch, Executor, "run")

    async def change(leader: DistributedActorSystem) -> int:
        await leader.ref("it").send(ADD)
        most = 0
        while len(runs) <= len(browsers):
            before = len(runs)
            await asyncio.sleep(0)
            most = max(most, len(runs) - before)
        return most

    assert 64 <= await cluster.run_on(await cluster.leader(), change) < 128
    assert await updates == [1] * len(browsers)


@pytest.mark.extended
async def test_a_shared_answer_is_never_older_than_its_observer(client: Client) -> None:
    """[ACTOR-60], REPLICA-11: Neither the state nor the time of a shared reply predates the observer."""
    ref, time = client.ref("it", Scripted), read(lambda self, ctx: ctx.time)
    times: list[float] = []
    for count in range(1, 6):
        await ref.ask(ADD)
        assert await anext(ref.observe(COUNT)) == count
        for _ in range(2):
            await asyncio.sleep(0.01)
            times.append(await anext(ref.observe(time)))
    assert times == sorted(set(times))
