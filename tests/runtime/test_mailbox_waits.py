"""Bounded mailboxes keep their bound, and no sender waits longer than it must (guarantees.md)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from random import Random
from typing import Any

import pytest

from casty import Actor, ActorRef, ActorSystem, AskTimeoutError, Context, Mailbox, MailboxFullError
from casty.actor import WhenFull
from tests.cluster.harness import pair
from tests.support import logged, seeds
from tests.support.actors import Noted, Recorder, make_busy

caller: ContextVar[int] = ContextVar("caller")


class Stepper(Actor[int]):
    """An actor that handles one message each time the test releases `steps`."""

    def __init__(self) -> None:
        self.taken: list[int] = []
        self.steps = asyncio.Semaphore(0)

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        assert caller.get(msg) == msg
        self.taken.append(msg)
        ctx.reply(None)
        await self.steps.acquire()


@seeds(5)
@pytest.mark.parametrize("when_full", ["wait", "refuse", "drop_oldest"])
async def test_bounded_mailbox_matches_a_list_model_under_random_operations(
    when_full: WhenFull, seed: int
) -> None:
    """[ACTOR-5] Random sends, asks and cancellations give the same order and the same blocked callers as a
    plain list with the mailbox's size limit and overflow policy.
    """
    rng = Random(seed)
    size = rng.randint(1, 4)

    class Bounded(Stepper):
        mailbox = Mailbox(size, when_full)

    async def call(number: int) -> None:
        caller.set(number)
        await (ref.ask(number, timeout=None) if number in asks else ref.send(number))

    async with ActorSystem(context=[caller] if seed % 2 else [], shutdown_timeout=0) as system:
        actor = Bounded()
        ref = await system.spawn(lambda: actor)
        await ref.ask(0)
        calls: dict[int, asyncio.Task[None]] = {}
        asks: set[int] = set()
        queue: list[int] = []
        taken = [0]
        waiting = list[int]()
        for number in range(1, 200):
            step = rng.choice(["send", "send", "ask", "take", "take", "cancel"])
            if step == "take" and queue:
                taken.append(queue.pop(0))
                actor.steps.release()
            elif step == "cancel" and waiting:
                queue.remove(cancelled := rng.choice(waiting))
                calls[cancelled].cancel()
            else:
                asks |= {number} if step == "ask" else set()
                calls[number] = asyncio.create_task(call(number))
                queue.append(number)
                if len(queue) > size and when_full != "wait":
                    del queue[-1 if when_full == "refuse" else 0]
            await asyncio.sleep(0.01)
            waiting = [each for place, each in enumerate(queue) if each in asks or place >= size]
            assert [each for each, task in calls.items() if not task.done()] == waiting
            assert actor.taken == taken
    await asyncio.gather(*calls.values(), return_exceptions=True)


class Small(Recorder):
    mailbox = Mailbox(2, when_full="refuse")


@pytest.mark.parametrize("is_remote", [False, True])
async def test_asks_that_have_timed_out_take_no_room(is_remote: bool) -> None:
    """[ACTOR-5]"""
    async with pair() as (a, b):
        local = await b.spawn(Small, name="small")
        ref = await a.lookup("small") if is_remote else local
        pause = await make_busy(local)
        await local.send("first")
        for _ in range(5):
            with pytest.raises(AskTimeoutError):
                await ref.ask("list", timeout=1)
            await asyncio.sleep(0.1)
        await local.send("second")
        with pytest.raises(MailboxFullError):
            await ref.ask("list")
        pause.go.set()
        await asyncio.sleep(1)
        assert await ref.ask("list") == ["first", "second"]


@pytest.mark.parametrize("is_traced", [False, True])
@pytest.mark.parametrize(("size", "ticks"), [(3, 1), (None, 100)])
async def test_timer_occupies_one_mailbox_slot(size: int | None, ticks: int, is_traced: bool) -> None:
    """[ACTOR-5] Ticks of a repeating timer are coalesced only in a bounded mailbox."""
    async with ActorSystem(mailbox_size=size, context=[caller] if is_traced else []) as system:
        recorder = Recorder()
        ref = await system.spawn(lambda: recorder)
        pause = await make_busy(ref)
        recorder.context.send_every(1, "tick")
        await asyncio.sleep(100.5)
        pause.go.set()
        assert await ref.ask("list") == ["tick"] * ticks
        await asyncio.sleep(1)
        assert await ref.ask("list") == ["tick"] * (ticks + 1)


class Greeter(Actor[str]):
    """An actor that sends three messages to `boss` for each one it receives, and optionally when it starts."""

    def __init__(self, boss: ActorRef[Any], delay: float, *, at_start: bool = False) -> None:
        self.boss = boss
        self.delay = delay
        self.at_start = at_start

    async def on_start(self) -> None:
        if self.at_start:
            await self.receive("greet", self.context)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if self.delay:
            await asyncio.sleep(self.delay)
        for _ in range(3):
            await self.boss.send("hello")
        ctx.reply(None)
        if msg == "last":
            ctx.stop()


async def wait_for_its_end(ctx: Context[Any], greeter: ActorRef[str]) -> None:
    await greeter.send("last")
    await greeter.terminated()


type Wait = Callable[[Context[Any], ActorRef[str]], Awaitable[object]]

WAITS: dict[str, Wait] = {
    "ask": lambda ctx, greeter: greeter.ask("greet", timeout=None),
    "stop": lambda ctx, greeter: ctx.system.stop(greeter, timeout=None),
    "terminated": wait_for_its_end,
}


@pytest.mark.parametrize("delay", [0, 2], ids=["the sender waits first", "the receiver waits first"])
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS.keys())
async def test_full_mailbox_does_not_block_a_child_that_its_parent_is_waiting_for(
    wait: Wait, delay: float
) -> None:
    """[ACTOR-5]"""

    async def work(ctx: Context[Any]) -> None:
        greeter = await ctx.spawn(Greeter, ctx.self_ref, delay)
        await greeter.send("greet")
        await asyncio.sleep(1)
        await wait(ctx, greeter)

    async with ActorSystem(mailbox_size=1) as system:
        notes: list[str] = []
        await (await system.spawn(Noted, notes)).ask(work, timeout=60)
        await asyncio.sleep(60)
        assert notes.count("handles hello") >= 3
        assert system.dead_letter_count == 0


@pytest.mark.parametrize("delay", [0, 2])
async def test_starting_child_can_overfill_its_parents_mailbox_without_deadlock(
    delay: float, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-5] A parent that waits in `spawn` cannot empty its mailbox. The messages from the child's
    `on_start` are admitted anyway, and the cycle is logged.
    """

    class Parent(Recorder):
        async def on_start(self) -> None:
            await self.context.spawn(Greeter, self.context.self_ref, delay, at_start=True, name="child")

    async with ActorSystem(mailbox_size=1) as system:
        parent = await system.spawn(Parent, name="parent")
        assert await parent.ask("list") == ["hello"] * 3
    (line,) = logged(caplog)
    assert "parent is full, and the actors are deadlocked: parent -> child -> parent" in line
