"""Failures of remote actors: the asker gets an error with the actor, its node and the reason."""

import asyncio
import logging
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorNotFoundError,
    ActorStoppedError,
    ApplicationError,
    AskTimeoutError,
    Context,
    ResultLostError,
)
from tests.cluster.actors import Mute, spawned
from tests.cluster.harness import client, dialled, pair, within
from tests.support import logged
from tests.support.peers import dialling
from tests.support.raising import EXCEPTIONS, WAYS, OutcomeError, Raising


@pytest.mark.parametrize("way", WAYS)
async def test_the_remote_asker_gets_every_exception_of_an_actor(
    way: str, caplog: pytest.LogCaptureFixture
) -> None:
    """MSG-3, [ACTOR-8], [ACTOR-21]: Whatever an actor raises, both the current ask and the queued one fail."""
    caplog.set_level(logging.CRITICAL, "casty")  # pytest-xdist cannot transmit a lone surrogate
    async with pair() as (a, b):
        for name, error in EXCEPTIONS.items():
            await a.spawn(Raising, name=name, error=error(), way=way)
            ref = b.ref(name, node="a")
            asking = [asyncio.create_task(ref.ask("raise", timeout=None)) for _ in range(2)]
            first, second = await within(asyncio.gather(*asking, return_exceptions=True))
            assert isinstance(first, ActorFailedError), (name, first)
            assert str(first).endswith(f" (on node a, actor {name}, message str)")
            assert isinstance(second, Exception), (name, second)


@pytest.mark.parametrize("fatal", [KeyboardInterrupt, SystemExit])
def test_askers_get_an_answer_when_an_actor_ends_the_program(fatal: type[BaseException]) -> None:
    """MSG-3, [ACTOR-21]: The ask is answered even though the actor's exception propagates out of the event
    loop.
    """
    asking: list[asyncio.Task[Any]] = []
    loop = asyncio.new_event_loop()
    end = asyncio.Event()

    async def main() -> None:
        async with pair() as (a, b):
            await a.spawn(Raising, name="fatal", error=fatal(), way="later")
            asking.append(asyncio.create_task(b.ref("fatal", node="a").ask("raise", timeout=None)))
            await within(end.wait())

    running = loop.create_task(main())
    with pytest.raises(fatal):
        loop.run_until_complete(running)
    with pytest.raises(ActorStoppedError, match="actor fatal on node a was stopped while handling str"):
        loop.run_until_complete(asyncio.wait_for(asking[0], 20))
    end.set()
    loop.run_until_complete(running)
    loop.close()


@dataclass
class Sly:
    """A dataclass that raises when the serializer reads its field."""

    error: BaseException

    def __getattribute__(self, name: str) -> Any:
        if name == "error":
            raise OutcomeError("not to be seen")
        return super().__getattribute__(name)


class Replying(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(Sly(ValueError()) if msg == "sly" else object() if msg == "object" else msg)


async def test_a_reply_that_cannot_be_sent_names_its_actor(caplog: pytest.LogCaptureFixture) -> None:
    """MSG-8: Both the caller's error and the log name the actor, which keeps running."""
    async with pair() as (a, b):
        await a.spawn(Replying, name="r")
        ref = b.ref("r", node="a")
        for message, why in [("object", "cannot send a value of type object"), ("sly", "OutcomeError")]:
            with pytest.raises(ResultLostError) as failed:
                await ref.ask(message, timeout=None)
            text = str(failed.value)
            assert text.startswith("the message was handled, but the reply cannot be sent: ")
            assert why in text
            assert text.endswith(" (actor r on node a, message str)")
        assert await ref.ask("hello") == "hello"
    one, two = logged(caplog)
    assert one.startswith("actor r on node a replied to str of node b with a object that cannot be sent: ")
    assert two.startswith("actor r on node a replied to str of node b with a Sly that cannot be sent: ")


async def test_a_timeout_says_whether_the_ask_was_sent() -> None:
    """[ACTOR-10]: The timeout error says whether the ask was sent, which is all that the caller's node can
    know.
    """
    async with pair() as (a, b):
        await spawned(a, Mute(), "mute")
        text = r"in 0\.02 s: sent; node a was last heard from 0\.\d s ago$"
        with pytest.raises(AskTimeoutError, match=text):
            await b.ref("mute", node="a").ask(1, timeout=0.02)
    async with dialling() as (a, peer, _):
        peer.stop_reading()
        connection = dialled(a, "peer")
        ref = a.ref("x", node="peer")
        while connection.out.backlog == 0:
            await asyncio.wait([asyncio.create_task(ref.send(bytes(1 << 16)))], timeout=0.001)
        with pytest.raises(AskTimeoutError, match="peer"):
            await ref.ask(1, timeout=0.02)


async def test_a_lookup_without_other_nodes_says_so() -> None:
    """A failed lookup on an isolated node says that no other node is connected."""
    async with client(node_id="a") as a:
        with pytest.raises(ActorNotFoundError) as absent:
            await a.lookup("x", timeout=0.01)
    assert str(absent.value) == "there is no actor named 'x' here, and no other node is connected, after 0.01 s"


class Reason(Enum):
    SOLD_OUT = 1


class RefusedError(ApplicationError):
    pass


class Shop(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        raise RefusedError(Reason.SOLD_OUT)


async def test_an_application_error_that_loses_its_class_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-77] A non-member node may send only declared classes. The warning names the remedy."""
    async with client() as hall, client(hall) as buyer:
        await hall.spawn(Shop, name="shop")
        shop = await buyer.lookup("shop", Shop)
        with pytest.raises(ApplicationError) as raised:
            await shop.ask("tea")
        assert raised.type is ApplicationError
        [warning] = logged(caplog)
        assert "call register_type(tests.remote.test_failures.Reason)" in warning
        buyer.register_type(Reason)
        with pytest.raises(RefusedError):
            await shop.ask("tea")
