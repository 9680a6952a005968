"""`Traffic`: the customers and the providers of the shop during deploys. Each failed call is an error."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from itertools import count, cycle
from random import Random
from typing import Any, Final, NamedTuple, override

from aiohttp import web

from casty import Changed, Client, UpToDate
from shop import Checkout, Summary
from stress.checkouts.books import Books, Inventory
from stress.checkouts.providers import Providers
from stress.nodes import CheckError
from tests.project.deploys.versions import Version

ACCOUNTS: Final = "stock/tea", "stock/cup", "wallet/ann"

WAIT_SECONDS: Final = 90.0
"""For an answer, and for the next status of an order. A busy machine needs far less."""

PAUSE_SECONDS: Final = 0.5
"""Between two orders."""


class Story(NamedTuple):
    """What happens to an order."""

    card: str = "visa"
    address: str = "Rome"
    waits_at: str = "shipped"
    """The status in which it waits for the end of a deploy, if it is held."""
    end: str = "delivered"


STORIES: Final = Story(), Story(card="stolen", end="cancelled"), Story(end="cancelled")
HELD: Final = Story(card="held", waits_at="paying"), Story(address="held", waits_at="booking"), Story()


class SteadyProviders(Providers):
    """They fail only for the card and the address "held", and only while they hold these."""

    is_holding = False

    @override
    async def answer(self, action: str, key: str, body: dict[str, Any]) -> web.Response:
        if self.is_holding and "held" in body.values():
            return web.Response(status=503)
        return self.act(action, key, body)


@dataclass(frozen=True)
class Caller:
    """A light client with one version of the module `shop`."""

    client: Client
    shop: Any

    async def ask(self, name: str, message: object, key: str | None = None) -> Any:
        return await self.client.ref(name).ask(message, timeout=WAIT_SECONDS, idempotency_key=key)

    async def check_out(self, key: str, story: Story, tea: int = 2) -> None:
        cart = self.shop.Checkout("ann", {"cup": 1, "tea": tea}, story.card, story.address)
        await self.ask(f"order/{key}", cart, key)

    async def wait_for(self, key: str, status: str) -> Summary:
        answers = self.client.ref(f"order/{key}").observe(self.shop.Show())
        summary = None
        try:
            async with asyncio.timeout(WAIT_SECONDS), aclosing(answers):
                while summary is None or summary.status != status:
                    summary = plain(await anext(answers))
        except TimeoutError:
            raise CheckError(f"order {key} is not {status}: {summary}") from None
        return summary


def plain(summary: Any) -> Summary:
    """The summary of any version, as the example has it."""
    customer, status, since, tracking, problem, *_ = astuple(summary)
    return Summary(customer, getattr(status, "name", status), since, tracking, problem)


class Traffic:
    def __init__(self) -> None:
        self._books = Books()
        self.providers = SteadyProviders(self._books, Random(0), lambda parcel: None)
        self._numbers = count()
        self._stories: dict[str, Story] = {}
        self._ended: dict[str, Summary] = {}
        self._has_ended = asyncio.Event()

    @asynccontextmanager
    async def caller(self, connect: Callable[[], Client], version: Version) -> AsyncIterator[Caller]:
        """A version may define `prepare(client)`."""
        shop = version.enter()
        async with connect() as client:
            if hasattr(shop, "prepare"):
                shop.prepare(client)
            yield Caller(client, shop)

    async def open(self, caller: Caller) -> None:
        """Fills the stock and the wallet."""
        for name in ACCOUNTS:
            await caller.ask(name, caller.shop.Add(100_000))
            self._books.supplied[name] = await caller.ask(name, caller.shop.Amount())

    async def visit(self, caller: Caller) -> None:
        """Orders once for each story. A version may define `try_out(client)`, which uses what is new."""
        await asyncio.gather(*(self._buy(caller, story) for story in STORIES))
        if hasattr(caller.shop, "try_out"):
            await caller.shop.try_out(caller.client)
        await self._audit(caller)

    @asynccontextmanager
    async def running(self, caller: Caller) -> AsyncIterator[None]:
        """Orders come all the time. Some begin before the block and end after it, with jobs that wait."""
        self.providers.is_holding = True
        held = await asyncio.gather(*(self._begin(caller, story) for story in HELD))
        await asyncio.gather(*(caller.wait_for(key, self._stories[key].waits_at) for key in held))
        may_stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._buy_until(caller, may_stop))
            yield
            may_stop.set()
        await self._expect_open(caller, held)
        self.providers.is_holding = False
        await asyncio.gather(*(self._end(caller, key) for key in held))
        await self._audit(caller)

    async def progress(self) -> None:
        """Waits until the next order has ended. Raises CheckError if none does."""
        self._has_ended.clear()
        try:
            await asyncio.wait_for(self._has_ended.wait(), WAIT_SECONDS)
        except TimeoutError:
            raise CheckError(f"no order has ended for {WAIT_SECONDS:g} s") from None

    async def _buy_until(self, caller: Caller, may_stop: asyncio.Event) -> None:
        stories = cycle(STORIES)
        while not may_stop.is_set():
            await self._buy(caller, next(stories))
            await asyncio.sleep(PAUSE_SECONDS)

    async def _buy(self, caller: Caller, story: Story) -> None:
        await self._end(caller, await self._begin(caller, story))

    async def _begin(self, caller: Caller, story: Story) -> str:
        key = str(next(self._numbers))
        await caller.check_out(key, story)
        self._stories[key] = story
        self._books.carts[key] = Checkout("ann", {"cup": 1, "tea": 2}, story.card, story.address)
        return key

    async def _end(self, caller: Caller, key: str) -> None:
        story = self._stories[key]
        if story.card != "stolen":
            tracking = (await caller.wait_for(key, "shipped")).tracking
            if tracking not in self._books.parcels:
                raise CheckError(f"order {key} has the wrong tracking number {tracking!r}")
            if story.end == "delivered":
                self._books.parcels[tracking].state = "delivered"
            last = caller.shop.Delivered() if story.end == "delivered" else caller.shop.Cancel("too slow")
            await caller.ask(f"order/{key}", last)
        self._ended[key] = await caller.wait_for(key, story.end)
        self._has_ended.set()

    async def _expect_open(self, caller: Caller, keys: list[str]) -> None:
        if (found := sorted(await caller.ask("customer/ann", caller.shop.OpenOrders()))) != sorted(keys):
            raise CheckError(f"the open orders are {found}; expected {keys}")

    async def _audit(self, caller: Caller) -> None:
        """Each order is as it was at its end, and the books agree. Repeated checkouts have no effect."""
        await asyncio.gather(*(caller.check_out(key, story) for key, story in self._stories.items()))
        with suppress(caller.shop.SoldOutError):
            await caller.check_out("too-much", Story(), tea=1_000_000)
        await self._expect_open(caller, [])
        amounts = {name: await caller.ask(name, caller.shop.Amount()) for name in ACCOUNTS}
        inventory = Inventory(self._ended, amounts, {})
        async with aclosing(caller.client.changes("order", caller.shop.Show())) as changes:
            while not isinstance(item := await anext(changes), UpToDate):
                if not isinstance(item, Changed):
                    raise CheckError(f"a reader of the orders has got {item}")
                inventory.copy[item.key] = astuple(plain(item.value))
        if found := list(self._books.differences(inventory)):
            raise CheckError("\n".join([f"{len(found)} differences:", *found[:5]]))
