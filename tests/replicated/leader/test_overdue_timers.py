"""No message or query sees a state that an overdue timer should have ended."""

import asyncio
from typing import Any

import pytest

from casty import DistributedActorSystem
from casty.testing import Cluster
from tests.replicated.inside import delay_timers
from tests.replicated.scripts import ADD, COUNT, NOTES, Context, Scripted, do, read, setup

pytestmark = pytest.mark.extended


@pytest.fixture
def late_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    delay_timers(monkeypatch, lambda: 3600)


def after(seconds: float, message: object, times: int = 1) -> object:
    def start(self: Scripted, ctx: Context) -> None:
        for _ in range(times):
            ctx.send_after(seconds, message)

    return do(start)


def note_count_of(address: str) -> object:
    async def script(self: Scripted, ctx: Context) -> None:
        self.notes.append(await ctx.ref(address).ask(COUNT))

    return do(script)


@pytest.mark.usefixtures("late_leader")
@pytest.mark.parametrize("key", [None, "once"])
async def test_due_timers_fire_before_a_nested_ask_which_takes_effect_once(
    system: DistributedActorSystem, key: str | None
) -> None:
    """[ACTOR-71], REPLICA-21"""
    await system.ref("it/hold").ask(after(1, ADD, times=100))
    await system.ref("it/hold").ask(after(600, ADD))
    await asyncio.sleep(2)
    await system.ref("it/desk").ask(note_count_of("it/hold"), idempotency_key=key)
    assert await system.ref("it/desk").ask(NOTES) == [100]


@pytest.mark.usefixtures("late_leader")
async def test_a_failure_that_an_overdue_timer_would_have_prevented_is_discarded(
    system: DistributedActorSystem,
) -> None:
    """REPLICA-21"""

    async def divide(self: Scripted, ctx: Context) -> float:
        return 1 / await ctx.ref("it/hold").ask(COUNT)

    await system.ref("it/hold").ask(after(1, ADD))
    await asyncio.sleep(2)
    assert await system.ref("it/desk").ask(do(divide)) == 1


@pytest.mark.usefixtures("late_leader")
@pytest.mark.parametrize("receiver", ["it/hold", "it/desk"])
async def test_due_timers_fire_before_a_message_from_an_actor(
    system: DistributedActorSystem, receiver: str
) -> None:
    """[ACTOR-71], REPLICA-21: The message either goes to the actor with the timer, or asks it."""
    note_own_count = do(lambda self, ctx: self.notes.append(self.value))
    message = note_own_count if receiver == "it/hold" else note_count_of("it/hold")
    await system.ref("it/hold").ask(after(1, ADD, times=3))
    await asyncio.sleep(2)
    await system.ref("it/sender").ask(do(lambda self, ctx: ctx.ref(receiver).send(message)))
    await asyncio.sleep(1)
    assert await system.ref(receiver).ask(NOTES) == [3]


@pytest.mark.usefixtures("late_leader")
async def test_a_timer_that_fires_out_of_turn_follows_only_earlier_timers(
    system: DistributedActorSystem,
) -> None:
    """[ACTOR-71], REPLICA-21"""
    await system.ref("it/hold").ask(after(1, ADD))
    await system.ref("it/hold").ask(after(3, ADD))
    await system.ref("it/desk").ask(after(2, note_count_of("it/hold")))
    await asyncio.sleep(4)
    assert await system.ref("it/desk").ask(NOTES) == [1]


@pytest.mark.usefixtures("late_leader")
async def test_timers_with_one_deadline_may_ask_each_others_actors(system: DistributedActorSystem) -> None:
    """REPLICA-21"""

    async def start(self: Scripted, ctx: Context) -> None:
        await ctx.ref("it/a").ask(after(1, note_count_of("it/b")))
        await ctx.ref("it/b").ask(after(1, note_count_of("it/a")))

    await system.ref("it/starter").ask(do(start))
    await asyncio.sleep(2)
    assert [await system.ref(address).ask(NOTES) for address in ("it/a", "it/b")] == [[0], [0]]


@pytest.mark.parametrize("options", [{}, {"reads": "followers"}], ids=["leader", "followers"])
async def test_a_query_waits_for_a_timer_that_comes_due_during_its_read_barrier(
    cluster: Cluster, options: dict[str, Any]
) -> None:
    """[ACTOR-71], REPLICA-20"""

    def hold(self: Scripted, ctx: Context) -> None:
        self.value = ctx.time + 0.5
        ctx.send_after(0.5, do(lambda self, ctx: setattr(self, "value", None)))

    is_stale = read(lambda self, ctx: self.value is not None and ctx.time > self.value + 0.0005)
    system = await cluster.start(3, setup)
    async with cluster.connect(**options) as client:

        async def poll(delay: float) -> bool:
            await asyncio.sleep(delay)
            return await client.ref("it/hold").ask(is_stale)

        await poll(0)
        await system.ref("it/hold").ask(do(hold))
        assert not any(await asyncio.gather(*(poll(0.47 + step / 2000) for step in range(100))))
