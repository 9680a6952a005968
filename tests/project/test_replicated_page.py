"""The code of the guides about replicated actors does what they say, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from datetime import date
from typing import Any
from uuid import UUID, uuid4

import pytest

from casty import ActorFailedError, DistributedActorSystem
from casty.testing import Cluster, run
from tests.project.test_docs import GUIDE, blocks, namespace

type Test = Callable[[Cluster], Coroutine[Any, Any, None]]
TESTS: dict[str, Test] = {}


def code(*names: str, **more: object) -> dict[str, Any]:
    """What the blocks define. `more` are the names of the reader's own program."""
    return namespace("".join(blocks(GUIDE)[name][0] for name in names), uuid4=uuid4, **more)


def of_block(test: Test) -> Test:
    TESTS[test.__name__] = test
    return test


async def start(cluster: Cluster, kind: Any) -> DistributedActorSystem:
    return await cluster.start(3, lambda system: system.replicate(kind.__name__.lower(), kind))


@of_block
async def model(cluster: Cluster) -> None:
    names = code("model")
    system = await cluster.start(3, names["setup"])
    first = await names["buy"](system, "jazz", 60)
    await cluster.kill(await cluster.leader())
    assert await names["buy"](system, "opera", 60) != first
    with pytest.raises(ActorFailedError, match="jazz is sold out"):
        await names["buy"](system, "jazz", 60)


@of_block
async def atomic(cluster: Cluster) -> None:
    printed: list[str] = []
    names = code("model", "atomic", print=lambda *words: printed.append(" ".join(map(str, words))))
    await names["buy_too_many"](await cluster.start(3, names["setup"]))
    assert printed == blocks(GUIDE)["atomic"][1].splitlines()


@of_block
async def tables(cluster: Cluster) -> None:
    names = code("tables")
    diary = await (await start(cluster, names["Diary"])).lookup("diary")
    for day, text in ((3, "c"), (1, "a"), (9, "z"), (1, "b")):
        await diary.ask(names["Note"](date(2027, 1, day), text))
    assert await diary.ask(names["Between"](date(2027, 1, 1), date(2027, 1, 9))) == ["a", "b", "c"]


@of_block
async def timers(cluster: Cluster) -> None:
    names = code("timers")
    cart = await (await cluster.start(3, names["setup"])).lookup("cart/ann")
    for item in "abc":
        items = await cart.ask(names["Add"](item))
        await asyncio.sleep(40)
    assert items == ["a", "b", "c"]
    await cluster.kill(await cluster.leader())
    await asyncio.sleep(25)
    assert await cart.ask(names["Add"]("d")) == ["d"]


@of_block
async def sends(cluster: Cluster) -> None:
    """The first attempt fails."""
    attempts: list[tuple[str, UUID | None]] = []

    async def send_mail(address: str, _: str, idempotency_key: UUID | None) -> None:
        attempts.append((address, idempotency_key))
        if len(attempts) == 1:
            raise ConnectionError

    names = code("sends", send_mail=send_mail)
    user = await (await cluster.start(3, names["setup"])).lookup("user/ann")
    for address in ("first", "second"):
        await user.ask(address)
    await asyncio.sleep(20)
    assert attempts == [("first", attempts[0][1] or "an id")] * 2


@of_block
async def observe(cluster: Cluster) -> None:
    printed: list[int] = []
    names = code("model", "observe", print=lambda free, _: printed.append(free))
    system = await cluster.start(3, names["setup"])
    showing = asyncio.create_task(names["show_seats"](system, "2027-b"))
    for key in ("2027-b", "2028-a", "2027-a", "2027-b"):
        await asyncio.sleep(1)
        await names["buy"](system, key, 50)
    await showing
    assert printed == [100, 50, 0]
    assert await names["events_of"](system, 2027) == ["2027-a", "2027-b"]


async def deploy(cluster: Cluster, *versions: str) -> Any:
    """Deploys the classes of these blocks, and sells a seat after each restart. Returns the free seats."""
    names = code("model")
    current = names["FirstEvent"] = names["Event"]
    system = await cluster.start(3, lambda system: system.replicate("event", current, seats=100))
    await names["buy"](system, "jazz", 10)
    for version in versions:
        exec(blocks(GUIDE)[version][0], names)
        current = names["Event"]
        for node in ("n1", "n2", "n3"):
            await cluster.restart(node)
            await names["buy"](system, "jazz", 1)
    return await (await system.lookup("event/jazz")).ask(names["FreeSeats"]())


@of_block
async def migrate(cluster: Cluster) -> None:
    assert await deploy(cluster, "migrate") == 87
    with pytest.raises(ActorFailedError, match="looks like a rename"):
        await deploy(Cluster(), "migrate", "model")


@of_block
async def rollback(cluster: Cluster) -> None:
    assert await deploy(cluster, "migrate", "rollback") == 84


@of_block
async def transaction(cluster: Cluster) -> None:
    names = code("transaction")
    system = await cluster.start(3, names["setup"])
    ann, bob, eve = [await system.lookup(f"account/{key}") for key in ("ann", "bob", "eve")]
    await eve.ask(names["Freeze"]())
    await asyncio.gather(ann.ask(names["Transfer"]("bob", 30)), ann.ask(names["Transfer"]("eve", 50)))
    await cluster.kill(await cluster.leader())
    await asyncio.sleep(10)
    assert [await each.ask(names["Balance"]()) for each in (ann, bob, eve)] == [70, 130, 100]


@of_block
async def idempotency(cluster: Cluster) -> None:
    names = code("idempotency")
    slow = {"heartbeat_interval": 3.0, "election_timeout": 10.0}  # an hour of heartbeats takes CPU time
    system = await cluster.start(1, lambda system: system.replicate("customer", names["Customer"]), **slow)
    ann = await system.lookup("customer/ann")
    first, other, again = [await ann.ask(names["Order"](key, "tea")) for key in "aba"]
    assert first == again != other
    await asyncio.sleep(3601)
    assert await ann.ask(names["Order"]("a", "tea")) != first


@pytest.mark.parametrize("name", TESTS)
def test_the_code_does_what_the_page_says(name: str) -> None:
    run(lambda: TESTS[name](Cluster()), timeout=4000)
