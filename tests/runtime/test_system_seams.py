"""The internal interface for the cluster layer: delivery from other nodes, and the system's hooks."""

import asyncio
from typing import Any

import pytest

from casty.actor import Actor, Context, Progress
from casty.dead_letters import DeadLetter
from casty.errors import ActorFailedError, ActorNotFoundError, ActorStoppedError
from casty.system import ActorSystem
from tests.support.actors import Node


class Asker:
    """A fake remote caller that implements the `casty.actor.Asker` protocol."""

    def __init__(self) -> None:
        self.progress: Progress = "still queued"
        self.outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.is_gone = False

    def done(self) -> bool:
        return self.is_gone or self.outcome.done()

    def reply(self, value: object, /) -> None:
        self.outcome.set_result(value)

    def fail(self, error: Exception, /) -> None:
        self.outcome.set_exception(error)
        self.outcome.exception()


class Doubler(Actor[int]):
    def __init__(self) -> None:
        self.count = 0
        self.contexts: list[Context[int]] = []

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self.count += 1
        self.contexts.append(ctx)
        if msg < 0:
            await asyncio.Event().wait()
        if msg:
            ctx.reply(2 * msg)


async def test_external_messages_are_delivered_without_waiting() -> None:
    """[ACTOR-2] [ACTOR-15] Named and anonymous actors can both be addressed, and an idle one replies before
    `deliver` returns.
    """
    async with Node() as system:
        await system.spawn(Doubler, name="named")
        unnamed = await system.spawn(Doubler)
        for address in ("named", unnamed.address):
            asker = Asker()
            system._registry.deliver(address, (21, asker))
            assert asker.outcome.result() == 42
            system._registry.deliver(address, (21, None))


async def test_an_unknown_address_fails_the_asker_or_makes_a_dead_letter() -> None:
    """[ACTOR-3] [ACTOR-9]"""
    letters: list[DeadLetter] = []
    async with Node(on_dead_letter=letters.append) as system:
        asker = Asker()
        system._registry.deliver("nobody", (1, asker))
        system._registry.deliver("nobody", (1, None))
        with pytest.raises(ActorNotFoundError, match="there is no actor nobody on node node-1"):
            asker.outcome.result()
    assert letters == [DeadLetter(1, "nobody", "node-1", "there is no actor nobody on node node-1")]


async def test_a_message_of_another_type_is_refused() -> None:
    """[ACTOR-6] A `bool` is accepted, because it is an `int`."""
    letters: list[DeadLetter] = []
    async with Node(on_dead_letter=letters.append) as system:
        await system.spawn(Doubler, name="doubler")
        asker = Asker()
        system._registry.deliver("doubler", ("text", asker))
        system._registry.deliver("doubler", ("text", None))
        system._registry.deliver("doubler", (True, None))
        with pytest.raises(ActorFailedError) as caught:
            asker.outcome.result()
        assert caught.value.error_type == "UnhandledMessage"
        assert caught.value.message == "actor doubler accepts int, not str"
        assert caught.value.node_id == "node-1"
    (letter,) = letters
    assert (letter.message, letter.address) == ("text", "doubler")


async def test_stopping_actor_is_treated_as_stopped() -> None:
    """[ACTOR-9]"""
    async with Node(shutdown_timeout=0) as system:
        doubler = await system.spawn(Doubler, name="doubler")
        await doubler.send(-1)
        stopping = asyncio.create_task(system.stop(doubler, timeout=0))
        await asyncio.sleep(0)
        asker = Asker()
        system._registry.deliver("doubler", (1, asker))
        with pytest.raises(ActorStoppedError):
            asker.outcome.result()
        await stopping


async def test_caller_that_has_given_up_gets_no_reply() -> None:
    """[ACTOR-13] [ACTOR-11] The message is skipped or, if it has already been handled, its reply is dropped
    and counted.
    """
    async with Node() as system:
        actor = Doubler()
        await system.spawn(lambda: actor, name="doubler")
        gone = Asker()
        gone.is_gone = True
        system._registry.deliver("doubler", (1, gone))
        assert actor.count == 0
        asker = Asker()
        system._registry.deliver("doubler", (0, asker))
        assert asker.progress == "handled without a reply"
        asker.is_gone = True
        actor.contexts[0].reply("too late")
        assert system.late_reply_count == 1
        assert not asker.outcome.done()


async def test_caller_that_has_given_up_gets_no_error() -> None:
    """[ACTOR-13] A caller that has given up does not get a second outcome."""
    async with Node() as system:
        gone = Asker()
        gone.is_gone = True
        system._registry.deliver("nobody", (1, gone))
        assert not gone.outcome.done()


async def test_failures_name_the_node_they_happened_on() -> None:
    """[ACTOR-8]"""

    class Failing(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            raise ValueError("no")

    async with Node() as system:
        failing = await system.spawn(Failing)
        with pytest.raises(ActorFailedError, match=r"ValueError: no \(on node node-1"):
            await failing.ask(1)


def test_distributed_factory_creates_a_distributed_actor_system(monkeypatch: pytest.MonkeyPatch) -> None:
    """`ActorSystem.distributed` passes its arguments and options on to `DistributedActorSystem`."""

    def distributed_system(*args: Any, **options: Any) -> Any:
        return args, options

    monkeypatch.setattr("casty.system.DistributedActorSystem", distributed_system)
    made: Any = ActorSystem.distributed(
        host="192.168.1.10", port=8001, seeds=["192.168.1.11:8001"], expected_cluster_size=3, node_id="node-1"
    )
    assert made == (("192.168.1.10", 8001, ["192.168.1.11:8001"], 3), {"node_id": "node-1"})
    made = ActorSystem.distributed("::1", 8001)
    assert made == (("::1", 8001, (), 3), {})
