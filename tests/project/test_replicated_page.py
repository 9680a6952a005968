"""The code of the guides about replicated actors does what they say, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from datetime import date
from typing import Any
from uuid import UUID

import pytest

from casty import ActorFailedError, AskTimeoutError, DistributedActorSystem
from casty.testing import Cluster, run
from tests.project.test_docs import GUIDE, blocks, namespace

type Test = Callable[[Cluster], Coroutine[Any, Any, None]]
TESTS: dict[str, Test] = {}


def code(*names: str, **more: object) -> dict[str, Any]:
    """What the blocks define. `more` are the names of the reader's own program."""
    return namespace("".join(blocks(GUIDE)[name][0] for name in names), **more)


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
    diary = (await start(cluster, names["Diary"])).ref("diary")
    for day, text in ((3, "c"), (1, "a"), (9, "z"), (1, "b")):
        await diary.ask(names["Note"](date(2027, 1, day), text))
    assert await diary.ask(names["Between"](date(2027, 1, 1), date(2027, 1, 9))) == ["a", "b", "c"]


@of_block
async def timers(cluster: Cluster) -> None:
    names = code("timers")
    cart = (await cluster.start(3, names["setup"])).ref("cart/ann")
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
    user = (await cluster.start(3, names["setup"])).ref("user/ann")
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
    return await system.ref("event/jazz").ask(names["FreeSeats"]())


@of_block
async def migrate(cluster: Cluster) -> None:
    assert await deploy(cluster, "migrate") == 87
    with pytest.raises(ActorFailedError, match="looks like a rename"):
        await deploy(Cluster(), "migrate", "model")


@of_block
async def rollback(cluster: Cluster) -> None:
    assert await deploy(cluster, "migrate", "rollback") == 84


@of_block
async def timeout(cluster: Cluster) -> None:
    """The sale reaches a leader that cannot commit it. The answer after the timeout stays true."""
    names = code("model", "timeout")
    event = (await cluster.start(3, names["setup"])).ref("event/jazz")
    await event.ask(names["Sell"](1))
    timeouts: list[AskTimeoutError] = []

    class Interrupted:
        async def ask(self, msg: object, **options: Any) -> Any:
            if isinstance(msg, names["Sell"]):
                cluster.partition({"n1"}, {"n2"}, {"n3"})
            try:
                return await event.ask(msg, **options)
            except AskTimeoutError as error:
                timeouts.append(error)
                cluster.heal()
                raise

    is_sold = await names["sell_the_rest"](Interrupted())
    await asyncio.sleep(30)
    assert len(timeouts) == 1
    assert await event.ask(names["FreeSeats"]()) == (0 if is_sold else 99)


@of_block
async def leases(cluster: Cluster) -> None:
    """The last holder of each lease may write, and those before it may not."""
    names = code("leases")
    system = await cluster.start(3, names["setup"])
    await asyncio.sleep(1)
    assert await names["schedule"](system, "a job") is True
    await names["report"](system)  # its lease is younger, so its token is higher
    assert await names["schedule"](system, "another job") is True
    async with system.lease("reports") as old:
        pass
    await names["report"](system)
    assert await system.ref("journal").ask(names["Write"]("reports", old.token, "late")) is False


@of_block
async def bank(cluster: Cluster) -> None:
    """The leader dies while three callers transfer money: each transfer is made once, and none is lost."""
    names = code("bank")
    system = await cluster.start(3, names["setup"])
    north = system.ref("bank/north")
    for account in ("ann", "bob"):
        await north.ask(names["Open"](account, 1000))
    leader = await cluster.leader()
    committed = cluster.systems[leader].commit_index
    paying = asyncio.gather(*(names["pay"](system, "ann", "bob", 50) for _ in range(3)))
    while cluster.systems[leader].commit_index < committed + 20:
        await asyncio.sleep(0.001)
    assert not paying.done()
    await cluster.kill(leader)
    assert await paying == [2000] * 3
    assert await north.ask(names["Transfer"]("ann", "bob", 851)) is False
    assert await north.ask(names["Transfer"]("ann", "bob", 850)) is True


@of_block
async def transaction(cluster: Cluster) -> None:
    names = code("transaction")
    system = await cluster.start(3, names["setup"])
    ann, bob, eve = [system.ref(f"account/{key}") for key in ("ann", "bob", "eve")]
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
    ann = system.ref("customer/ann")
    first, other, again = [await ann.ask(names["Order"](key, "tea")) for key in "aba"]
    assert first == again != other
    await asyncio.sleep(3601)
    assert await ann.ask(names["Order"]("a", "tea")) != first


@pytest.mark.parametrize("name", TESTS)
def test_the_code_does_what_the_page_says(name: str) -> None:
    run(lambda: TESTS[name](Cluster()), timeout=4000)
