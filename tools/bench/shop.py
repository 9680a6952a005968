"""The transfer and checkout workloads of the `client` group, which also verify the stored results.

This module uses only the standard library, like `bench.worker`.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from random import Random
from typing import Final

from bench.counters import KEYS, for_each
from bench.worker import Request, Roles, Sample, Worker, repeated

BALANCE: Final = 10**9
"""The initial balance of each account, in cents."""
STOCK: Final = 10**9
"""The initial stock of each product."""

type Transfer = Callable[[str, int, int, int], Awaitable[object]]


class Transfers:
    """The transfer workload, which moves money between `KEYS` accounts and verifies their balances and
    postings.

    Args:
        transfer: Takes an id, a source, a destination and cents. It must store one posting for the source.
        audit: Returns an account's balance and number of postings.
        servers: Returns the servers' process ids by role.
        transfer_alone: Like `transfer`, but on a connection with no other call in flight. Defaults to
        `transfer`.
    """

    def __init__(
        self,
        transfer: Transfer,
        audit: Callable[[int], Awaitable[Sequence[int]]],
        servers: Callable[[], Awaitable[Roles]],
        transfer_alone: Transfer | None = None,
    ) -> None:
        self.ready = "ready"
        self._transfer = transfer
        self._transfer_alone = transfer_alone or transfer
        self._audit = audit
        self._servers = servers
        self._balances = [BALANCE] * KEYS
        self._postings = [0] * KEYS
        self._random = Random(0)
        self._numbers = count()

    async def measure(self, request: Request) -> Sample | None:
        """Time the requested workload, then verify every account. Raise RuntimeError if one is wrong."""
        if not any(self._postings):  # so that no measurement creates an account
            await for_each(range(KEYS), lambda key: self._move(self._transfer, key, (key + KEYS // 2) % KEYS))
        workloads = {
            "transfer": repeated(lambda: self._move_randomly(self._transfer, KEYS)),
            "transfer_among_ten": repeated(lambda: self._move_randomly(self._transfer, 10)),
            "transfer_by_clients": repeated(lambda: self._move_randomly(self._transfer_alone, KEYS)),
            "audit": repeated(lambda: self._check(self._random.randrange(KEYS))),
        }
        sample = await Worker(workloads, others=await self._servers(), role="client").measure(request)
        await for_each(range(KEYS), self._check)
        return sample

    async def _move_randomly(self, transfer: Transfer, accounts: int) -> None:
        source, target = self._random.sample(range(accounts), 2)
        await self._move(transfer, source, target)

    async def _move(self, transfer: Transfer, source: int, target: int) -> None:
        cents = self._random.randint(1, 999)
        await transfer(f"transfer-{next(self._numbers):08}", source, target, cents)
        self._balances[source] -= cents
        self._balances[target] += cents
        self._postings[source] += 1

    async def _check(self, key: int) -> None:
        found = tuple(await self._audit(key))
        expected = (self._balances[key], self._postings[key])
        if found != expected:
            raise RuntimeError(f"account {key} has the wrong balance or postings: {found}; expected {expected}")


class Checkouts:
    """The checkout workload, which orders three of `KEYS` products at a time and verifies stocks and receipts.

    Args:
        checkout: Takes an order id and products, and returns once the order has stored `receipt_of(id)`.
        receipt: Returns an order's stored receipt.
        stock: Returns a product's remaining stock.
        servers: Returns the servers' process ids by role.
    """

    def __init__(
        self,
        checkout: Callable[[str, list[int]], Awaitable[object]],
        receipt: Callable[[str], Awaitable[str | None]],
        stock: Callable[[int], Awaitable[int]],
        servers: Callable[[], Awaitable[Roles]],
    ) -> None:
        self.ready = "ready"
        self._checkout = checkout
        self._receipt = receipt
        self._stock = stock
        self._servers = servers
        self._stocks = [STOCK] * KEYS
        self._unchecked = list[str]()
        self._random = Random(0)
        self._numbers = count()

    async def measure(self, request: Request) -> Sample | None:
        """Time the checkouts, then verify every product and new order. Raise RuntimeError if one is wrong."""
        workloads = {"checkout": repeated(self._order)}
        sample = await Worker(workloads, others=await self._servers(), role="client").measure(request)
        await for_each(range(KEYS), self._check_stock)
        await for_each(self._unchecked, self._check_order)
        self._unchecked.clear()
        return sample

    async def _order(self) -> None:
        order = f"order-{next(self._numbers):08}"
        products = sorted(self._random.sample(range(KEYS), 3))
        await self._checkout(order, products)
        self._unchecked.append(order)
        for product in products:
            self._stocks[product] -= 1

    async def _check_stock(self, product: int) -> None:
        if (found := await self._stock(product)) != self._stocks[product]:
            raise RuntimeError(f"product {product} has the stock {found}; expected {self._stocks[product]}")

    async def _check_order(self, order: str) -> None:
        if (found := await self._receipt(order)) != receipt_of(order):
            raise RuntimeError(f"{order} has the receipt {found!r}; expected {receipt_of(order)!r}")


def receipt_of(order: str) -> str:
    """Return the receipt that an order's payment job is expected to produce."""
    return f"receipt for {order}"
