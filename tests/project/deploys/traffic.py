"""`Traffic` simulates the shop's customers and providers during deploys. Any failed call fails the test."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from itertools import count, cycle
from typing import Any, Final, NamedTuple

from casty import Changed, Client, DistributedActorSystem, UpToDate
from shop import Checkout, Summary
from stress.nodes import CheckError
from tests.project.deploys.books import Books, Inventory
from tests.project.deploys.providers import Providers
from tests.project.deploys.versions import Version

ACCOUNTS: Final = "stock/tea", "stock/cup", "wallet/ann"

WAIT_SECONDS: Final = 90.0
"""The time allowed for a reply, or for an order to reach its next status."""

PAUSE_SECONDS: Final = 0.5
"""The pause between two orders."""


class Scenario(NamedTuple):
    """The scenario of one order: its card and address, and the status in which it should finish."""

    card: str = "visa"
    address: str = "Rome"
    waits_at: str = "shipped"
    """The status in which the order waits if it is held until the end of a deploy."""
    end: str = "delivered"


SCENARIOS: Final = Scenario(), Scenario(card="stolen", end="cancelled"), Scenario(end="cancelled")
HELD: Final = Scenario(card="held", waits_at="paying"), Scenario(address="held", waits_at="booking"), Scenario()


@dataclass(frozen=True)
class Caller:
    """A client or an embedded node, together with the version of the module `shop` that it uses."""

    client: Client | DistributedActorSystem
    shop: Any

    async def ask(self, name: str, message: object, key: str | None = None) -> Any:
        return await self.client.ref(name).ask(message, timeout=WAIT_SECONDS, idempotency_key=key)

    async def check_out(self, key: str, scenario: Scenario, tea: int = 2) -> None:
        cart = self.shop.Checkout("ann", {"cup": 1, "tea": tea}, scenario.card, scenario.address)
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
    """Convert an order summary from any version of the shop to the unmodified example's `Summary`."""
    customer, status, since, tracking, problem, *_ = astuple(summary)
    return Summary(customer, getattr(status, "name", status), since, tracking, problem)


class Traffic:
    def __init__(self) -> None:
        self._books = Books()
        self.providers = Providers(self._books)
        self._numbers = count()
        self._scenarios: dict[str, Scenario] = {}
        self._ended: dict[str, Summary] = {}
        self._has_ended = asyncio.Event()

    @asynccontextmanager
    async def caller(self, connect: Callable[[], Client], version: Version) -> AsyncIterator[Caller]:
        """Connect a client that uses `version`, calling the version's `prepare(client)` if it has one."""
        shop = version.enter()
        async with connect() as client:
            if hasattr(shop, "prepare"):
                shop.prepare(client)
            yield Caller(client, shop)

    async def open(self, caller: Caller) -> None:
        """Add initial stock and credit to the shop's accounts through `caller`, and record the amounts for
        the audit.
        """
        for name in ACCOUNTS:
            await caller.ask(name, caller.shop.Add(100_000))
            self._books.supplied[name] = await caller.ask(name, caller.shop.Amount())

    async def visit(self, caller: Caller) -> None:
        """Place one order per scenario through `caller`, run its optional `try_out` hook, and audit the
        shop's state.
        """
        await asyncio.gather(*(self._buy(caller, scenario) for scenario in SCENARIOS))
        if hasattr(caller.shop, "try_out"):
            await caller.shop.try_out(caller.client)
        await self._audit(caller)

    @asynccontextmanager
    async def running(self, caller: Caller) -> AsyncIterator[None]:
        """Keep placing orders during the block, and hold some orders' jobs from before it starts
        until it ends.
        """
        held = await self.hold_orders(caller)
        may_stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._buy_until(caller, may_stop))
            yield
            may_stop.set()
        await self.release_orders(caller, held)

    async def hold_orders(self, caller: Caller) -> list[str]:
        """Place orders that stay open, with pending jobs and timers, and return their keys."""
        self.providers.is_holding = True
        held = await asyncio.gather(*(self._begin(caller, scenario) for scenario in HELD))
        await asyncio.gather(*(caller.wait_for(key, self._scenarios[key].waits_at) for key in held))
        return held

    async def release_orders(self, caller: Caller, held: list[str]) -> None:
        """Let the held orders finish, and audit the shop's state."""
        await self._expect_open(caller, held)
        self.providers.is_holding = False
        await asyncio.gather(*(self._end(caller, key) for key in held))
        await self._audit(caller)

    async def progress(self) -> None:
        """Wait until another order finishes. Raise CheckError if none does in time."""
        self._has_ended.clear()
        try:
            await asyncio.wait_for(self._has_ended.wait(), WAIT_SECONDS)
        except TimeoutError:
            raise CheckError(f"no order has ended for {WAIT_SECONDS:g} s") from None

    async def _buy_until(self, caller: Caller, may_stop: asyncio.Event) -> None:
        scenarios = cycle(SCENARIOS)
        while not may_stop.is_set():
            await self._buy(caller, next(scenarios))
            await asyncio.sleep(PAUSE_SECONDS)

    async def _buy(self, caller: Caller, scenario: Scenario) -> None:
        await self._end(caller, await self._begin(caller, scenario))

    async def _begin(self, caller: Caller, scenario: Scenario) -> str:
        key = str(next(self._numbers))
        await caller.check_out(key, scenario)
        self._scenarios[key] = scenario
        self._books.carts[key] = Checkout("ann", {"cup": 1, "tea": 2}, scenario.card, scenario.address)
        return key

    async def _end(self, caller: Caller, key: str) -> None:
        scenario = self._scenarios[key]
        if scenario.card != "stolen":
            tracking = (await caller.wait_for(key, "shipped")).tracking
            if tracking not in self._books.parcels:
                raise CheckError(f"order {key} has the wrong tracking number {tracking!r}")
            if scenario.end == "delivered":
                self._books.parcels[tracking].state = "delivered"
            last = caller.shop.Delivered() if scenario.end == "delivered" else caller.shop.Cancel("too slow")
            await caller.ask(f"order/{key}", last)
        self._ended[key] = await caller.wait_for(key, scenario.end)
        self._has_ended.set()

    async def _expect_open(self, caller: Caller, keys: list[str]) -> None:
        if (found := sorted(await caller.ask("customer/ann", caller.shop.OpenOrders()))) != sorted(keys):
            raise CheckError(f"the open orders are {found}; expected {keys}")

    async def _audit(self, caller: Caller) -> None:
        """Check that retried checkouts have no effect, finished orders are unchanged, and the books agree."""
        await asyncio.gather(*(caller.check_out(key, scenario) for key, scenario in self._scenarios.items()))
        with suppress(caller.shop.SoldOutError):
            await caller.check_out("too-much", Scenario(), tea=1_000_000)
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
