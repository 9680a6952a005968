"""Deadlines of remote asks, and asks that arrive together."""

import asyncio

import pytest

from casty.base import _protocol as p
from casty.base.arguments import SECONDS_MAX
from casty.errors import AskTimeoutError
from casty.serialization.packing import pack
from casty.wire.frames import encode_frame
from tests.cluster.actors import Echo, Mute
from tests.cluster.harness import client, pair
from tests.remote.inside import messaging_of
from tests.support.peers import peer_of


async def test_each_ask_ends_at_its_own_deadline() -> None:
    """MSG-3: Asks time out in the order of their deadlines, although they share one timer."""
    async with pair() as (a, b):
        await a.spawn(Mute, name="mute")
        await a.spawn(Echo, name="echo")
        mute, echo = [await b.lookup(name) for name in ("mute", "echo")]
        ended: list[float] = []

        async def ask(timeout: float) -> None:
            text = f"^actor mute on node a did not reply to int in {timeout:g} s: "
            with pytest.raises(AskTimeoutError, match=text):
                await mute.ask(1, timeout=timeout)
            ended.append(timeout)

        long = asyncio.create_task(mute.ask(1, timeout=1000))
        await asyncio.gather(ask(0.2), ask(0.0), ask(0.1), ask(0.02))
        assert ended == [0.0, 0.02, 0.1, 0.2]
        assert await echo.ask(5, timeout=SECONDS_MAX) == 5
        assert await echo.ask(6, timeout=None) == 6
        assert len(messaging_of(b).asks) == 1
        long.cancel()
        await asyncio.wait([long])
        assert len(messaging_of(b).asks) == 0


async def test_asks_that_arrive_together_are_answered_in_order() -> None:
    """MSG-2, MSG-3: Each actor answers its asks in order, even if one read contains asks for several actors."""
    async with client(node_id="a") as a:
        await a.spawn(Echo, name="one")
        await a.spawn(Echo, name="two")
        async with peer_of(a) as speaker:
            names = ["one", "two", "nobody"]
            asks = [
                encode_frame(p.ASK_REQ, names[n % 3], pack({"id": n, "message": n * 10})) for n in range(31)
            ]
            speaker.send(b"".join(asks))
            answers = [(await speaker.next_of(p.ASK_RES)).payload for _ in asks]
            for which in range(3):
                of_one = [answer for answer in answers if answer["id"] % 3 == which]
                assert [answer["id"] for answer in of_one] == list(range(which, 31, 3))
                if names[which] == "nobody":
                    assert {answer["code"] for answer in of_one} == {"ACTOR_NOT_FOUND"}
                else:
                    assert [answer["value"] for answer in of_one] == [answer["id"] * 10 for answer in of_one]
