"""The code in `casty/docs/guides/topics.md` runs, and topics behave as that page says."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from casty import ActorSystem, DistributedActorSystem, Gap, Presence
from casty.testing import Cluster
from tests.project.documents import GUIDE, blocks, namespace


async def read_for(seconds: float, events: AsyncIterator[object]) -> list[object]:
    received: list[object] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while True:
                received.append(await anext(events))
    return received


async def test_the_first_program_prints_what_the_page_says(capsys: pytest.CaptureFixture[str]) -> None:
    code, output = blocks(GUIDE)["topic"]
    await namespace(code)["main"]()
    assert capsys.readouterr().out == output


async def test_the_cache_follows_prices_and_reloads_after_a_gap() -> None:
    """[ACTOR-144] A subscriber that falls behind gets one gap, and does not hold up the publisher."""
    stored = {"tea": 0}
    loaded: list[dict[str, int]] = []
    may_load = asyncio.Event()

    async def load_prices() -> dict[str, int]:
        await may_load.wait()
        loaded.append(dict(stored))
        return loaded[-1]

    names = namespace(blocks(GUIDE)["topic_actor"][0], load_prices=load_prices)
    price: Any = names["Price"]
    async with ActorSystem() as system:
        prices = system.topic("prices", price)
        starting = asyncio.create_task(system.spawn(names["PriceCache"]))
        await asyncio.sleep(1)
        for cents in range(1, 10_100):
            stored["tea"] = cents
            await prices.publish(price("tea", cents))
        may_load.set()
        await starting
        await asyncio.sleep(1)
        assert loaded == [{"tea": 10_000}, stored]

        await prices.publish(price("jam", 3))
        await asyncio.sleep(1)
        assert loaded[1:] == [stored | {"jam": 3}]


@pytest.mark.extended
async def test_gaps_repeat_while_a_killed_node_is_away_but_not_after_a_graceful_stop(cluster: Cluster) -> None:
    """[ACTOR-144] [ACTOR-145]"""

    async def greet(member: DistributedActorSystem) -> None:
        await member.topic("room", str).publish(f"from {member.node_id}")

    system = await cluster.start(3)
    async with system.topic("room", str).subscribe(present_as="ann") as events:
        await cluster.run_on("n1", greet)
        await cluster.stop("n1")
        assert await read_for(35, events) == [Presence("room", frozenset({"ann"})), "from n1"]

        await cluster.restart("n1")
        await cluster.run_on("n2", greet)
        assert await read_for(1, events) == ["from n2"]
        await cluster.kill("n2")
        assert await read_for(35, events) == [Gap("room", "connection")] * 4

        await cluster.restart("n2")
        await read_for(5, events)
        assert await read_for(35, events) == []
