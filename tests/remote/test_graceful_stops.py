"""A graceful stop of either end loses no message to an ordinary actor."""

import asyncio
import itertools

import pytest

from casty import Actor, Context, DistributedActorSystem
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.support import logged


@pytest.mark.parametrize("stopping", ["sender", "receiver"])
async def test_each_send_of_a_stream_is_handled_or_becomes_a_dead_letter(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, stopping: str
) -> None:
    """[ACTOR-3] PEER-17: The stream continues until the connection has closed."""
    sent: list[int] = []
    handled: list[int] = []
    letters: list[DeadLetter] = []

    class StreamSink(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            handled.append(msg)

    async def stream(system: DistributedActorSystem) -> None:
        for number in itertools.count():
            sent.append(number)
            await system.ref("sink", StreamSink, node=receiver).send(number)
            await asyncio.sleep(0.0001)

    async def start_stream(system: DistributedActorSystem) -> asyncio.Task[None]:
        return asyncio.create_task(stream(system))

    await cluster.start(1)
    sender = await cluster.add_node(on_dead_letter=letters.append)
    receiver = await cluster.add_node(
        lambda system: system.spawn(StreamSink, name="sink"), on_dead_letter=letters.append
    )
    await asyncio.sleep(3)
    await cluster.run_on(sender, start_stream)
    await asyncio.sleep(0.05)
    await cluster.stop(sender if stopping == "sender" else receiver)
    await asyncio.sleep(0.05)

    assert handled
    assert sorted(handled + [letter.message for letter in letters]) == sent
    assert not [line for line in logged(caplog) if "may be lost" in line]


@pytest.mark.parametrize("call", ["send", "ask"])
async def test_a_stopping_node_waits_for_a_slow_peer_that_has_called_it(cluster: Cluster, call: str) -> None:
    """[ACTOR-3] MSG-16: A message or a reply may be in flight until that peer has answered a ping."""

    class CalledOnce(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            ctx.reply(msg)

    async def call_once(system: DistributedActorSystem) -> None:
        ref = system.ref("callee", CalledOnce, node=callee)
        await (ref.send(1) if call == "send" else ref.ask(1))

    await cluster.start(1)
    caller = await cluster.add_node()
    callee = await cluster.add_node(lambda system: system.spawn(CalledOnce, name="callee"))
    await asyncio.sleep(3)
    await cluster.run_on(caller, call_once)
    await asyncio.sleep(0.1)
    cluster.pause(caller)
    stopping = asyncio.create_task(cluster.stop(callee))
    await asyncio.sleep(3)

    assert not stopping.done()
    cluster.resume(caller)
    await stopping
