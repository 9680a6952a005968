"""`Customers` makes all calls to the shop, through a client that is never killed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from casty import Client
from shop import PRICES, Add, Amount, Cancel, Checkout, Delivered, OpenOrders, Show, SoldOutError, Summary
from stress.checkouts.books import Books, Parcel
from stress.nodes import EXPECTED, POLL_SECONDS, RETRY_SECONDS, CheckError, polls

NAMES: Final = [f"c{number}" for number in range(20)]
ACCOUNTS: Final = [f"stock/{product}" for product in PRICES] + [f"wallet/{name}" for name in NAMES]

RATE: Final = 20.0
"""The number of checkouts a second."""

ASK_SECONDS: Final = 1.0
"""The timeout of one call. It is shorter than an election, so that calls with unknown outcomes are retried."""

DELAY_SECONDS_MAX: Final = 3.0
"""The longest delay before a cancellation or delivery, chosen so that these often overlap a running job."""


class Customers:
    """Simulated customers who place and cancel orders. An unexpected error fails their task group, `group`."""

    def __init__(self, client: Client, books: Books, rng: Random, group: asyncio.TaskGroup) -> None:
        self.sold_out = 0
        self.retries = 0
        """The number of calls that were retried because they got no reply."""
        self._client = client
        self._books = books
        self._rng = rng
        self._group = group
        self._numbers = count()
        self._is_stopping = False
        self._lanes: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self._books.supplied.update(await self.amounts())
        self._lanes = [self._group.create_task(self._lane(name)) for name in NAMES]

    async def stop(self) -> None:
        """Stop placing orders, and wait for the replies to the checkouts in flight."""
        self._is_stopping = True
        await asyncio.gather(*self._lanes)

    async def progress(self) -> None:
        """Wait until the shop accepts another checkout."""
        before = len(self._books.carts)
        async for _ in polls(lambda: "a majority of the members is alive, but no checkout succeeds"):
            if len(self._books.carts) > before:
                return

    async def amounts(self) -> dict[str, int]:
        return {name: await self._ask(name, Amount()) for name in ACCOUNTS}

    async def orders(self) -> dict[str, Summary]:
        return {key: await self._ask(f"order/{key}", Show()) for key in self._books.carts}

    async def open_orders(self) -> dict[str, Summary]:
        answers = [await self._ask(f"customer/{name}", OpenOrders()) for name in NAMES]
        return {key: summary for answer in answers for key, summary in answer.items()}

    def deliver(self, parcel: Parcel) -> None:
        """Simulate the carrier, which loses some parcels and sends each delivery webhook once,
        twice or never.
        """

        async def arrive() -> None:
            if parcel.state == "on its way":
                parcel.state = "delivered"
                for _ in range(self._rng.choice((0, 1, 1, 1, 2))):
                    await self._ask(f"order/{parcel.order}", Delivered())

        if self._rng.random() < 0.9:
            self._later(arrive)

    async def _lane(self, customer: str) -> None:
        rng = self._rng
        while not self._is_stopping:
            items = {each: rng.randint(1, 3) for each in rng.sample(list(PRICES), rng.randint(1, len(PRICES)))}
            (card,) = rng.choices(("visa", "stolen", "flaky"), (8, 1, 1))
            (address,) = rng.choices(("Rome", "nowhere"), (9, 1))
            await self._check_out(str(next(self._numbers)), Checkout(customer, items, card, address))
            if rng.random() < 0.2:
                await self._supply(f"wallet/{customer}", rng.randint(1, 5000))
            await asyncio.sleep(rng.uniform(0, 2 * len(NAMES) / RATE))

    async def _check_out(self, key: str, cart: Checkout) -> None:
        """Place an order, then retry it as if the reply had been lost. Restocking must not change the reply."""
        refusal = await self._refusal(key, cart)
        if refusal is None:
            self._books.carts[key] = cart
            if self._rng.random() < 0.2:
                self._later(partial(self._ask, f"order/{key}", Cancel("cancelled by the customer")))
        else:
            self.sold_out += 1
            await self._supply(f"stock/{refusal.partition(':')[0]}", 25)
        if (again := await self._refusal(key, cart)) != refusal:
            raise CheckError(f"checkout {key} got {refusal!r}, but its retry got {again!r}")

    async def _refusal(self, key: str, cart: Checkout) -> str | None:
        try:
            await self._ask(f"order/{key}", cart, key)
        except SoldOutError as error:
            return str(error)
        return None

    async def _supply(self, name: str, amount: int) -> None:
        await self._ask(name, Add(amount), str(next(self._numbers)))
        self._books.supplied[name] += amount

    def _later(self, call: Callable[[], Awaitable[object]]) -> None:
        async def wait_and_call() -> None:
            await asyncio.sleep(self._rng.uniform(0, DELAY_SECONDS_MAX))
            await call()

        self._group.create_task(wait_and_call())

    async def _ask(self, name: str, message: object, key: str | None = None) -> Any:
        """Send a message with the idempotency key `key`, and retry until it gets a reply."""
        deadline = time.monotonic() + RETRY_SECONDS
        while time.monotonic() < deadline:
            try:
                return await self._client.ref(name).ask(message, timeout=ASK_SECONDS, idempotency_key=key)
            except EXPECTED:
                self.retries += 1
                await asyncio.sleep(POLL_SECONDS)
        raise CheckError(f"{name} does not answer {message}")
