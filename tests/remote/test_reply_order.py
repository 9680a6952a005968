"""A reply follows the messages that its actor has sent to the caller's node, and waits for no others."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from casty import Actor, ApplicationError, Context, DistributedActorSystem, Mailbox
from casty.network import excess
from tests.cluster.harness import pair
from tests.network.inside import routes_of
from tests.support.actors import Pause, Recorder, make_busy


class Collector(Recorder):
    mailbox = Mailbox(1)


class Worker(Actor[Any]):
    """Sends numbers to the collector on node a, itself or through a child, and then answers."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        how, count = msg
        if how == "child":
            await (await ctx.spawn(Worker)).ask(("reply", count))
        else:
            for number in range(count):
                await ctx.system.ref("collector", node="a").send(number)
        if how == "reject":
            raise ApplicationError("rejected")
        ctx.reply("done")


@contextlib.asynccontextmanager
async def busy_collector() -> AsyncIterator[tuple[DistributedActorSystem, DistributedActorSystem, Pause]]:
    """Start node a, which reads only two messages for its collector, and node b with two workers."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(excess, "PEER_BYTES_MAX", 1)
        async with pair() as (a, b):
            pause = await make_busy(await a.spawn(Collector, name="collector"))
            await b.spawn(Worker, name="worker")
            await b.spawn(Worker, name="other")
            try:
                yield a, b, pause
            finally:
                pause.go.set()


@pytest.mark.parametrize("how", ["reply", "reject", "child"])
async def test_an_answer_follows_the_messages_of_its_actor_and_its_children(how: str) -> None:
    """MSG-17."""
    async with busy_collector() as (a, _, pause):
        asked = asyncio.create_task(a.ref("worker", node="b").ask((how, 5)))
        await asyncio.sleep(2)
        assert not asked.done()
        pause.go.set()
        with pytest.raises(ApplicationError) if how == "reject" else contextlib.nullcontext():
            await asked
        assert await a.ref("collector", node="a").ask("list") == list(range(5))


@pytest.mark.parametrize("count", [0, 1])
async def test_a_reply_does_not_wait_for_the_messages_of_another_actor(count: int) -> None:
    """MSG-17: Not even if the ping that would confirm its own message is behind them."""
    async with busy_collector() as (a, b, _):
        await b.ref("worker", node="b").ask(("reply", count))
        await b.ref("other", node="b").ask(("reply", 5))
        assert await a.ref("worker", node="b").ask(("reply", 0)) == "done"


async def test_a_reply_is_sent_when_the_connection_of_the_messages_closes() -> None:
    """MSG-17."""
    async with busy_collector() as (a, b, _):
        asked = asyncio.create_task(a.ref("worker", node="b").ask(("reply", 5)))
        await asyncio.sleep(1)
        routes_of(b).dialed["a", "actor"].abort()
        assert await asked == "done"
