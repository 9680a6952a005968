"""A cancellation that was swallowed without `uncancel` has no effect on later code."""

import asyncio
import contextlib

import pytest

from casty import Actor, ActorFailedError, ActorStartError, ActorSystem, Context, StorageError
from tests.cluster.harness import node, within
from tests.support.steady_loop import block


async def swallow_cancellation() -> None:
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


async def await_canceled_task() -> None:
    task = asyncio.create_task(asyncio.sleep(60))
    task.cancel()
    await task


async def perform(step: str) -> None:
    match step:
        case "swallow":
            await swallow_cancellation()
        case "leak":
            await await_canceled_task()
        case "compute":
            block(0.02)
        case _:
            pass


class Performer(Actor[str]):
    def __init__(self, done: list[str]) -> None:
        self.done = done

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await perform(msg)
        self.done.append(msg)
        ctx.reply(msg)

    def on_error(self, exc: Exception) -> bool:
        return True


async def test_the_time_budget_still_applies() -> None:
    """[ACTOR-4]"""
    done: list[str] = []
    async with ActorSystem() as system:
        performer = await system.spawn(Performer, done)
        steps = ["swallow"] + ["compute"] * 50
        replies = asyncio.gather(*map(performer.ask, steps))
        while not replies.done():
            before = len(done)
            await asyncio.sleep(0)
            assert len(done) - before <= 3


@pytest.mark.parametrize("quick_messages", range(3))
async def test_a_canceled_inner_task_is_still_a_failure_of_the_handler(quick_messages: int) -> None:
    """[ACTOR-29]"""
    async with ActorSystem() as system:
        performer = await system.spawn(Performer, [])
        steps = ["nothing"] * quick_messages + ["swallow", "leak", "last"]
        *_, failure, last = await asyncio.gather(*map(performer.ask, steps), return_exceptions=True)
        assert isinstance(failure, ActorFailedError)
        assert last == "last"


async def test_a_spawner_still_learns_that_on_start_was_canceled() -> None:
    class Canceled(Actor[str]):
        async def on_start(self) -> None:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()

        async def receive(self, msg: str, ctx: Context[str]) -> None:
            pass

    async with ActorSystem() as system:
        await swallow_cancellation()
        with pytest.raises(ActorStartError, match="cancelled from outside"):
            await system.spawn(Canceled)


async def test_a_canceled_inner_task_of_an_apply_callback_still_stops_the_node() -> None:
    """COMMIT-9: The `async with` block, which has also swallowed a cancellation, raises the node's error."""

    async def serve() -> None:
        system = node(size=1)
        system.set_apply_callback(perform)
        async with system:
            await swallow_cancellation()
            await system.wait_ready()
            await asyncio.gather(*map(system.append_command, ["swallow", "leak"]), return_exceptions=True)
            await asyncio.Event().wait()

    with pytest.raises(StorageError, match="CancelledError"):
        await within(serve())
