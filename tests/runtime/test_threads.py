"""What a context's calls do when they come from another thread (ACTOR-34).

`tests/cluster/calls` checks which calls a thread may make. These tests check their order and their effects.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from casty import Actor, ActorSystem, ApplicationError, Context
from tests.cluster.harness import pair, until

pytestmark = pytest.mark.real_time


def in_thread(function: Callable[[], object]) -> None:
    """Call a function in another thread, and block the event loop until it returns."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


class Runner(Actor[Any]):
    """Calls each callable message with its context, and records the other messages."""

    def __init__(self, received: list[object]) -> None:
        self.received = received

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        if callable(msg):
            msg(ctx)
        else:
            self.received.append(msg)


@pytest.mark.parametrize("is_deferred", [False, True])
async def test_a_reply_from_a_thread_wins_against_a_later_reply_and_stop(*, is_deferred: bool) -> None:
    """[ACTOR-34] [ACTOR-11] The reply has not reached the event loop yet when the actor stops."""
    asyncio.get_running_loop().set_debug(True)  # asyncio then raises if a thread touches the loop
    contexts: list[Context[Any]] = []

    def reply_twice_and_stop(ctx: Context[Any]) -> None:
        in_thread(lambda: ctx.reply("first"))
        ctx.reply("second")
        ctx.stop()

    async with ActorSystem() as system:
        runner = await system.spawn(Runner, list[object]())
        ask = asyncio.create_task(runner.ask(contexts.append if is_deferred else reply_twice_and_stop))
        if is_deferred:
            await until(lambda: contexts)
            reply_twice_and_stop(contexts[0])
        assert await ask == "first"


async def test_a_reply_from_a_thread_wins_against_a_later_exception() -> None:
    """[ACTOR-34] The reply has not reached the event loop yet when the handler raises."""

    def reply_and_raise(ctx: Context[Any]) -> None:
        in_thread(lambda: ctx.reply("done"))
        raise ApplicationError("the cleanup failed")

    async with ActorSystem() as system:
        runner = await system.spawn(Runner, list[object]())
        assert await runner.ask(reply_and_raise) == "done"


async def test_a_remote_caller_gets_a_value_as_it_was_when_the_thread_replied() -> None:
    """[ACTOR-34] [ACTOR-12]"""

    class Readings(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            def flush() -> None:
                batch = [msg]
                buffer = bytearray(b"first")
                ctx.reply({"batch": batch, "data": memoryview(buffer), "from": ctx.self_ref})
                batch.clear()
                buffer[:] = b"later"

            in_thread(flush)

    async with pair() as (a, b):
        local = await a.spawn(Readings, name="readings")
        remote = await b.lookup("readings", Readings)
        replies = await asyncio.gather(*(remote.ask(number, timeout=None) for number in range(20)))
        assert replies == [{"batch": [number], "data": b"first", "from": local} for number in range(20)]


async def test_a_thread_starts_timers_cancels_them_and_stops_the_actor() -> None:
    """[ACTOR-34] [ACTOR-28]"""
    asyncio.get_running_loop().set_debug(True)
    received: list[object] = []

    def use_timers(ctx: Context[Any]) -> None:
        for start in (ctx.send_after, ctx.send_every, ctx.send_when_idle):
            timer = start(1e-9, "cancelled")
            timer.cancel()
            assert timer.is_done
        ctx.send_after(0, "tick")
        ctx.send_after(0.001, stop_from_thread)

    def stop_from_thread(ctx: Context[Any]) -> None:
        in_thread(ctx.stop)

    def begin(ctx: Context[Any]) -> None:
        in_thread(lambda: use_timers(ctx))

    async with ActorSystem() as system:
        runner = await system.spawn(Runner, received)
        await runner.send(begin)
        assert (await runner.terminated()).reason == "stopped"
    assert received == ["tick"]


async def test_send_to_a_busy_actor_from_another_thread_raises(system: ActorSystem) -> None:
    """[ACTOR-34]"""

    class Busy(Actor[asyncio.Event]):
        async def receive(self, msg: asyncio.Event, ctx: Context[asyncio.Event]) -> None:
            await msg.wait()

    busy = await system.spawn(Busy)
    released = asyncio.Event()
    await busy.send(released)
    with pytest.raises(RuntimeError, match="outside the event loop and the thread"):
        await asyncio.to_thread(asyncio.run, busy.send(released))
    released.set()
