"""A shutdown lets queued work flow through the actors before it stops them (ACTOR-26)."""

import asyncio
from itertools import permutations
from typing import Any

import pytest

from casty import Actor, ActorSystem, Context, Mailbox, WaitTimeoutError
from casty.dead_letters import DeadLetter
from casty.testing import run


class Stage(Actor[list[Any]]):
    """Works on a message for some time, and passes it on along the route that it holds."""

    def __init__(self, done: list[str], seconds: float = 0.1) -> None:
        self.done = done
        self.seconds = seconds

    async def receive(self, route: list[Any], ctx: Context[list[Any]]) -> None:
        await asyncio.sleep(self.seconds)
        if route:
            await route[0].send(route[1:])
        else:
            self.done.append("item")


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize("size", [None, 2], ids=["unbounded", "bounded"])
def test_pipeline_is_emptied_in_any_order_of_spawning(order: tuple[int, ...], size: int | None) -> None:
    """[ACTOR-26] Each item also returns to the first stage."""
    done: list[str] = []

    async def main() -> None:
        async with ActorSystem(mailbox_size=size) as system:
            stages = [await system.spawn(Stage, done) for _ in order]
            first, second, third = (stages[number] for number in order)
            for _ in range(20):
                await first.send([second, third, first])

    run(main)
    assert len(done) == 20


@pytest.mark.parametrize(("items", "seconds"), [(250, 0.1), (1, 25)], ids=["long backlog", "slow handler"])
def test_backlog_may_take_most_of_the_timeout(items: int, seconds: float) -> None:
    """[ACTOR-26]"""
    done: list[str] = []

    async def main() -> None:
        async with ActorSystem(shutdown_timeout=30) as system:
            first = await system.spawn(Stage, done, seconds)
            rest = [await system.spawn(Stage, done, 0.01) for _ in range(3)]
            for _ in range(items):
                await first.send(rest)

    run(main)
    assert len(done) == items


@pytest.mark.parametrize("source", ["itself", "its task", "a timer", "a partner"])
def test_endless_work_does_not_hold_up_a_shutdown(source: str) -> None:
    """[ACTOR-26]"""
    stopped: list[str] = []
    letters: list[DeadLetter] = []

    class Loop(Actor[Any]):
        async def receive(self, partner: Any, ctx: Context[Any]) -> None:
            await asyncio.sleep(0.1)
            match source:
                case "itself":
                    await ctx.self_ref.send(partner)
                case "its task":
                    await asyncio.gather(ctx.self_ref.send(partner))
                case "a timer":
                    ctx.send_after(0, partner)
                case _:
                    await partner.send(ctx.self_ref)

        async def on_stop(self) -> None:
            stopped.append(self.context.self_ref.address)

    async def main() -> float:
        async with ActorSystem(on_dead_letter=letters.append) as system:
            older = await system.spawn(Loop, name="older")
            await older.send(await system.spawn(Loop, name="newer"))
            await asyncio.sleep(1.05)
            began = now()
        return now() - began

    assert run(main) < (1.2 if source == "a partner" else 0.3)
    assert stopped == ["newer", "older"]
    assert len(letters) <= 1


def test_long_pipeline_with_slow_stages_is_emptied_without_a_timeout() -> None:
    """[ACTOR-26]"""
    done: list[str] = []

    async def main() -> None:
        async with ActorSystem(shutdown_timeout=None) as system:
            stages = [await system.spawn(Stage, done, 20) for _ in range(30)]
            for number, stage in enumerate(stages):
                await stage.send(stages[number + 1 :])

    run(main, timeout=10_000)
    assert len(done) == 30


def test_refused_message_does_not_end_the_wait_for_a_full_mailbox() -> None:
    """[ACTOR-26]"""
    done: list[str] = []

    class Refusing(Stage):
        mailbox = Mailbox(20, "refuse")

    async def main() -> None:
        async with ActorSystem(on_dead_letter=lambda letter: None) as system:
            first = await system.spawn(Refusing, done)
            last = await system.spawn(Stage, done, 0)
            for _ in range(20):
                await first.send([last])
            late = asyncio.create_task(first.send([]))
        await late

    run(main)
    assert len(done) >= 20


def test_handler_that_waits_for_another_actors_on_stop_is_released() -> None:
    """[ACTOR-26]"""
    notes: list[str] = []
    released = asyncio.Event()

    class Waiter(Actor[None]):
        async def receive(self, msg: None, ctx: Context[None]) -> None:
            await released.wait()
            notes.append("released")

        async def on_stop(self) -> None:
            released.set()

    async def main() -> None:
        async with ActorSystem(shutdown_timeout=30) as system:
            await (await system.spawn(Waiter)).send(None)
            await system.spawn(Waiter)
            await asyncio.sleep(1)

    run(main)
    assert notes == ["released"]


@pytest.mark.parametrize("has_rally", [False, True], ids=["alone", "beside a cycle"])
def test_straight_pipeline_is_not_taken_for_a_cycle(has_rally: bool) -> None:
    """[ACTOR-26] Every stage is busy early, and two other actors may exchange a message forever."""
    done: list[str] = []

    class RallyPlayer(Actor[Any]):
        async def receive(self, partner: Any, ctx: Context[Any]) -> None:
            await asyncio.sleep(0.001)
            await partner.send(ctx.self_ref)

    async def main() -> float:
        async with ActorSystem() as system:
            stages = [await system.spawn(Stage, done, 0.001) for _ in range(40)]
            for _ in range(50):
                await stages[0].send(stages[1:])
            if has_rally:
                await (await system.spawn(RallyPlayer)).send(await system.spawn(RallyPlayer))
            began = now()
        return now() - began

    assert run(main) < 1
    assert len(done) == 50


@pytest.mark.parametrize("size", [None, 200], ids=["unbounded", "bounded"])
def test_leaving_the_block_raises_if_the_timeout_drops_a_backlog(size: int | None) -> None:
    """[ACTOR-26]"""
    done: list[str] = []

    async def main() -> None:
        async with ActorSystem(mailbox_size=size) as system:
            mailer = await system.spawn(Stage, done, 0.3, name="mailer")
            for _ in range(100):
                await mailer.send([])

    with pytest.raises(WaitTimeoutError, match="dropped 66 of the messages, because actor mailer did not"):
        run(main)
    assert len(done) == 33


@pytest.mark.parametrize("has_next_stage", [False, True])
def test_backlog_that_ends_just_in_time_raises_only_if_its_results_are_dropped(has_next_stage: bool) -> None:
    """[ACTOR-26] The newer stage stops after nine tenths of the timeout."""

    async def main() -> bool:
        try:
            async with ActorSystem() as system:
                first = await system.spawn(Stage, [])
                route = [await system.spawn(Stage, [], 0)] if has_next_stage else []
                for _ in range(95):
                    await first.send(route)
        except WaitTimeoutError:
            return True
        return False

    assert run(main) == has_next_stage


@pytest.mark.parametrize("size", [None, 2], ids=["unbounded", "bounded"])
def test_own_messages_and_timers_are_no_backlog(size: int | None) -> None:
    """[ACTOR-26]"""

    class EagerPoller(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            for _ in range(5):
                await ctx.self_ref.send(msg)
                ctx.send_after(0.1, msg)
            await asyncio.sleep(3)

    async def main() -> int:
        async with ActorSystem(mailbox_size=size) as system:
            await (await system.spawn(EagerPoller)).send("poll")
            await asyncio.sleep(1)
        return system.dead_letter_count

    assert run(main) > 10


def test_dropped_backlog_does_not_raise_if_a_hook_receives_it() -> None:
    """[ACTOR-26]"""
    letters: list[DeadLetter] = []

    async def main() -> None:
        async with ActorSystem(on_dead_letter=letters.append) as system:
            mailer = await system.spawn(Stage, [], 0.3)
            for _ in range(100):
                await mailer.send([])

    run(main)
    assert len(letters) == 66
