"""The code of the guides about replicated actors does what they say, in virtual time."""

import asyncio
import sqlite3
from collections.abc import Callable, Coroutine
from contextlib import aclosing, closing
from datetime import UTC, date, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from casty import (
    ApplicationError,
    DistributedActorSystem,
    IdempotencyKeyReusedError,
)
from casty.testing import Cluster, run
from tests.project.documents import GUIDE, blocks, namespace

type Test = Callable[[Cluster], Coroutine[Any, Any, None]]
TESTS: dict[str, Test] = {}


def code(*names: str, **more: object) -> dict[str, Any]:
    """Run the named code blocks and return their globals. `more` supplies names from the reader's program."""
    return namespace("".join(blocks(GUIDE)[name][0] for name in names), **more)


def of_block(test: Test) -> Test:
    TESTS[test.__name__] = test
    return test


async def start(cluster: Cluster, names: dict[str, Any], *classes: str) -> DistributedActorSystem:
    """Start three members that run the blocks' `setup`, if there is one, and replicate `classes`."""

    def setup(system: DistributedActorSystem) -> None:
        if "setup" in names:
            names["setup"](system)
        for name in classes:
            system.replicate(name.lower(), names[name])

    return await cluster.start(3, setup)


@of_block
async def model(cluster: Cluster) -> None:
    names = code("model")
    system = await cluster.start(3, names["setup"])
    first = await names["buy"](system, "jazz", 60)
    await cluster.kill(await cluster.leader())
    assert await names["buy"](system, "opera", 60) != first
    with pytest.raises(names["SoldOut"], match="jazz is sold out"):
        await names["buy"](system, "jazz", 60)


@of_block
async def tables(cluster: Cluster) -> None:
    names = code("tables")
    diary = (await start(cluster, names, "Diary")).ref("diary")
    for day, text in ((3, "c"), (1, "a"), (9, "z"), (1, "b")):
        await diary.ask(names["Note"](date(2027, 1, day), text))
    assert await diary.ask(names["Between"](date(2027, 1, 1), date(2027, 1, 9))) == ["a", "b", "c"]


@of_block
async def timers(cluster: Cluster) -> None:
    names = code("timers")
    cart = (await cluster.start(3, names["setup"])).ref("cart/ann")
    for item in "abc":
        items = await cart.ask(names["Add"](item))
        await cluster.advance(days=2)
    assert items == ["a", "b", "c"]
    await cluster.kill(await cluster.leader())
    await cluster.advance(hours=25)
    assert await cart.ask(names["Add"]("d")) == ["d"]


@of_block
async def expiry(cluster: Cluster) -> None:
    names = code("expiry")
    session = (await start(cluster, names, "Session")).ref("session")
    for _ in range(2):
        await session.ask(names["LogIn"](3))
        await asyncio.sleep(2)
    assert await session.ask(names["IsValid"]())
    await asyncio.sleep(1.1)
    assert not await session.ask(names["IsValid"]())


@of_block
async def cron(cluster: Cluster) -> None:
    """[ACTOR-84] Check that the guide's cron example fires once a day across daylight saving changes.

    Berlin skips 2:30 on 28 March 2027, and repeats it on 31 October.
    """
    names, berlin = code("cron"), ZoneInfo("Europe/Berlin")
    sent: list[str] = []
    cluster.worker(names["SendReport"], lambda *_: sent.append(f"{cluster.now.astimezone(berlin):%d %H:%M%z}"))
    report = (await start(cluster, names, "Report")).ref("report/sales")

    async def reports(begin: datetime, days: int) -> list[str]:
        sent.clear()
        await cluster.advance(begin - cluster.now)
        await report.ask(names["Schedule"]("30 2 * * *", berlin.key))
        await cluster.advance(days=days)
        await report.ask(names["Schedule"]("0 0 25 12 *", berlin.key))
        return sent

    spring, autumn = datetime(2027, 3, 27, tzinfo=UTC), datetime(2027, 10, 30, tzinfo=UTC)
    assert await reports(spring, 3) == ["27 02:30+0100", "28 03:00+0200", "29 02:30+0200"]
    assert await reports(autumn, 3) == ["30 02:30+0200", "31 02:30+0200", "01 02:30+0100"]
    await cluster.advance(days=300)
    in_the_repeated_hour = datetime(2028, 10, 29, 2, 10, fold=1, tzinfo=berlin)
    assert await reports(in_the_repeated_hour, 2) == ["30 02:30+0100"]


@pytest.mark.extended
async def test_an_observer_follows_an_event_from_before_its_first_sale(cluster: Cluster) -> None:
    names = code("model")
    system = await cluster.start(3, names["setup"])
    async with aclosing(system.ref("event/jazz").observe(names["FreeSeats"]())) as free_seats:
        assert await anext(free_seats) == 100
        for free in (50, 0):
            await names["buy"](system, "opera", 50)
            await names["buy"](system, "jazz", 50)
            assert await anext(free_seats) == free


@of_block
async def leases(cluster: Cluster) -> None:
    """Check that the latest holder of each lease can write, and that earlier holders are fenced off."""
    names = code("leases")
    system = await cluster.start(3, names["setup"])
    await asyncio.sleep(1)
    assert await names["schedule"](system, "a job") is True
    await names["report"](system)  # This lease is newer, so its token is higher.
    assert await names["schedule"](system, "another job") is True
    async with system.lease("reports") as old:
        pass
    await names["report"](system)
    assert await system.ref("journal").ask(names["Write"]("reports", old.token, "late")) is False


async def free_seats(system: DistributedActorSystem, names: dict[str, Any], keys: str) -> list[int]:
    """Return the number of free seats of each event, whose keys are the letters of `keys`."""
    return [await system.ref(f"event/{key}").ask(names["FreeSeats"]()) for key in keys]


@of_block
async def transaction(cluster: Cluster) -> None:
    names = code("model", "transaction")
    system = await start(cluster, names)
    assert len(await system.ref("order/1").ask(names["Book"]({"a": 10, "b": 60}))) == 2
    with pytest.raises(names["SoldOut"], match="b is sold out"):
        await system.ref("order/2").ask(names["Book"]({"a": 10, "b": 60}))
    assert await free_seats(system, names, "ab") == [90, 40]
    assert [key async for key in system.keys("order")] == ["1"]


@of_block
async def idempotency(cluster: Cluster) -> None:
    names = code("model", "transaction", "idempotency")
    system, book = await start(cluster, names), names["book"]
    async with cluster.connect() as one, cluster.connect() as other:
        first = await book(one, "ann", "k", {"a": 1})
        assert await book(other, "ann", "k", {"a": 1}) == first != await book(one, "bob", "k", {"a": 1})
        with pytest.raises(IdempotencyKeyReusedError):
            await book(one, "ann", "k", {"a": 2})
    assert await free_seats(system, names, "a") == [98]


class Provider:
    """A fake payment provider that takes one second per charge.

    It declines 13 cents, loses every response for 7 cents, and loses the first response for other amounts.
    """

    def __init__(self) -> None:
        self.payments: dict[str, int] = {}
        self.refunds: list[int] = []

    async def charge(self, cents: int, idempotency_key: str) -> str | None:
        await asyncio.sleep(1)
        if cents == 13:
            return None
        is_first = idempotency_key not in self.payments
        self.payments[idempotency_key] = cents
        if is_first or cents == 7:
            raise ConnectionError
        return f"receipt {cents}"

    async def refund(self, payment: str) -> None:
        self.refunds.append(self.payments.get(payment, 0))


@of_block
async def job(cluster: Cluster) -> None:
    names = code("job", provider=Provider())
    invoice = (await start(cluster, names)).ref("invoice/1")
    await invoice.ask(names["Pay"](13))
    assert await invoice.ask(names["Outcome"]()) is None
    await asyncio.sleep(2)
    assert await invoice.ask(names["Outcome"]()) == "not paid: the card was declined"


@of_block
async def outcome(cluster: Cluster) -> None:
    names = code("job", "outcome", provider=(provider := Provider()))
    await cluster.start(3, lambda system: system.replicate("invoice", names["Invoice"]))
    async with cluster.connect() as client:
        client.worker(names["Charge"], names["charge"])
        assert [await names["pay"](client, "1", 5) for _ in range(2)] == ["paid with receipt 5"] * 2
    await asyncio.sleep(5)
    assert list(provider.payments.values()) == [5]


@of_block
async def undo(cluster: Cluster) -> None:
    """Check that the guide's compensation example refunds each charge that was cancelled or never confirmed.

    The payments of 2 and 3 cents are cancelled mid-attempt, and that of 7 cents runs out of attempts.
    """
    names = code("job", "undo", provider=(provider := Provider()))
    names["Charge"].retry_delay = names["Charge"].max_retry_delay = 0.01
    system = await start(cluster, names, "Booking")
    system.worker(names["Refund"], names["refund"])
    for cents in (1, 2, 3, 7, 13):
        await system.ref(f"booking/{cents}").ask(names["Pay"](cents))
    for cents in (2, 3):
        await asyncio.sleep(0.75)
        await system.ref(f"booking/{cents}").ask(names["Cancel"]())
    await asyncio.sleep(10)
    assert (sorted(provider.payments.values()), provider.refunds) == ([1, 2, 3, 7], [2, 3, 7])
    with pytest.raises(ApplicationError, match="no payment is under way"):
        await system.ref("booking/1").ask(names["Cancel"]())


@of_block
async def changes(cluster: Cluster) -> None:
    """Check that the change feed reader resumes after each restart, and starts over with another cluster."""
    names = code("model", "changes")
    receive = names["Event"].receive

    async def receive_more(event: Any, msg: Any, ctx: Any) -> None:
        """Wrap the event actor's `receive`, so that `Sell(0)` stops the actor and other messages fail at 13
        free seats.
        """
        if msg == names["Sell"](0):
            ctx.stop()
        elif event.free == 13:
            raise ApplicationError("unlucky")
        await receive(event, msg, ctx)

    async def copied(cluster: Cluster, sales: dict[str, int]) -> list[tuple[str, int | None, str | None]]:
        async with cluster.connect() as client:
            for key, seats in sales.items():
                await names["buy"](client, key, seats)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(names["copy_events"](client, db), 2)
        db.rollback()
        return db.execute("SELECT * FROM events ORDER BY key").fetchall()

    names["Event"].receive = receive_more
    with closing(sqlite3.connect(":memory:")) as db:
        await start(cluster, names)
        assert await copied(cluster, {"a": 1, "b": 2}) == [("a", 99, None), ("b", 98, None)]
        assert await copied(cluster, {"a": 0, "c": 87}) == [("b", 98, None), ("c", None, "unlucky")]
        await start(other := Cluster(), names)
        assert await copied(other, {"d": 4}) == [("d", 96, None)]


@pytest.mark.extended
@pytest.mark.parametrize("name", TESTS)
def test_the_code_does_what_the_page_says(name: str) -> None:
    run(lambda: TESTS[name](Cluster()), timeout=4000)
