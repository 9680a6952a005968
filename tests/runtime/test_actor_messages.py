"""Messages are handled one at a time, in order, and copied only on request (guarantees.md)."""

import asyncio
import re
from typing import Any

import pytest

from casty.actor import Actor, Context
from casty.errors import AskTimeoutError, ResultLostError, SerializationError
from casty.system import ActorSystem
from casty.testing import CopyingActorSystem
from tests.cluster.actors import Echo, Introduce
from tests.support import logged
from tests.support.actors import Recorder


async def test_a_message_is_handled_after_the_one_before_it_has_been() -> None:
    """[ACTOR-1]"""

    class Slow(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            steps.append(f"{msg} begins")
            await asyncio.sleep(0)
            steps.append(f"{msg} ends")

    steps: list[str] = []
    async with ActorSystem() as system:
        slow = await system.spawn(Slow)
        await asyncio.gather(slow.send("a"), slow.send("b"))
    assert steps == ["a begins", "a ends", "b begins", "b ends"]


async def test_messages_of_many_senders_are_handled_in_the_order_of_the_calls(system: ActorSystem) -> None:
    """[ACTOR-2]"""
    recorder = await system.spawn(Recorder)
    await asyncio.gather(*(recorder.send(number) for number in range(3000)))
    assert await recorder.ask("list") == list(range(3000))


async def test_an_unknown_message_is_delivered_and_its_ask_ends_without_a_reply(system: ActorSystem) -> None:
    """[ACTOR-6]"""

    class Picky(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            match msg:
                case int():
                    ctx.reply(msg)

    picky: Any = await system.spawn(Picky)
    with pytest.raises(AskTimeoutError, match="handled without a reply"):
        await picky.ask("not an int", timeout=0.01)


class Keeper(Actor[list[int]]):
    """An actor that keeps the first list it receives and replies with it. `[0]` gets an uncopyable reply."""

    def __init__(self) -> None:
        self.kept: list[int] = []

    async def receive(self, msg: list[int], ctx: Context[list[int]]) -> None:
        self.kept = self.kept or msg
        ctx.reply(object() if msg == [0] else self.kept)


async def test_messages_are_passed_by_reference(system: ActorSystem) -> None:
    """[ACTOR-7]"""
    keeper = await system.spawn(Keeper)
    numbers = [1]
    assert await keeper.ask(numbers) is numbers


async def test_messages_and_replies_are_copied_where_that_is_asked_for() -> None:
    """[ACTOR-7]"""
    async with CopyingActorSystem() as system:
        keeper = await system.spawn(Keeper)
        numbers = [1]
        await keeper.send(numbers)
        numbers.append(2)
        reply = await keeper.ask([])
        assert reply == [1]
        reply.append(3)
        assert await keeper.ask([]) == [1]


async def test_copying_a_message_preserves_its_local_refs() -> None:
    """VALUE-5: A ref that is decoded in its own system becomes the local ref again."""
    async with CopyingActorSystem() as system:
        echo = await system.spawn(Echo)
        message = Introduce(echo)
        reply = await echo.ask(message)
        assert (reply is message, reply.to is echo) == (False, True)


async def test_a_message_that_cannot_be_copied_raises_in_its_sender_and_is_not_sent() -> None:
    """[ACTOR-7] VALUE-1"""
    async with CopyingActorSystem() as system:
        keeper: Any = await system.spawn(Keeper)
        with pytest.raises(SerializationError, match=r"list\[0\]: .*object"):
            await keeper.send([object()])
        with pytest.raises(SerializationError, match=r"list\[0\]: .*object"):
            await keeper.ask([object()])
        assert await keeper.ask([5]) == [5]


async def test_a_reply_that_cannot_be_copied_raises_in_the_asker_and_spares_the_actor(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-7]"""
    async with CopyingActorSystem() as system:
        keeper = await system.spawn(Keeper)
        with pytest.raises(ResultLostError, match="of type object"):
            await keeper.ask([0])
        assert await keeper.ask([5]) == [0]
    (line,) = logged(caplog)
    assert re.fullmatch(r"actor @1 replied to list with a object that cannot be copied: .+", line)
