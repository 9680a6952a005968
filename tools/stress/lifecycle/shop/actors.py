"""The actors and the job of the shop, the application that the `lifecycle` stress test runs.

A customer places an order in one transaction. The order has a unique reference, and sets a timer that enqueues
a job to charge it. A shopping basket is a distributed actor. It saves each change to a replicated `Checkpoint`
actor, which refuses writes from a superseded instance of the basket.
"""

import os
from dataclasses import dataclass
from typing import Final

import casty
from casty import Done, Internal, Job, JobContext, Query, ReplicatedActor, ReplicatedContext, Request
from casty.types import Lease

KEPT_ORDERS: Final = 100_000
"""The number of orders that a customer keeps. Older ones are deleted."""

CHARGE_DELAY_SECONDS: Final = 1.0
CALL_SECONDS: Final = 10.0
LEASE_SECONDS: Final = 4.0


@dataclass(frozen=True)
class Charge(Job[str]):
    """A job that stands for charging an order. Its result is the name of the worker that ran it."""

    heartbeat_timeout = 3
    max_crashes = None
    max_retry_delay = 1


async def charge(job: Charge, ctx: JobContext) -> str:
    return os.environ["SHOP_PROCESS"]


async def pretend_to_charge(job: Charge, ctx: JobContext) -> str:
    return "stand-in"


@dataclass(frozen=True)
class Create(Request[None]):
    reference: str
    cents: int


@dataclass(frozen=True)
class ChargeDue(Internal):
    pass


@dataclass(frozen=True)
class Delete(Internal):
    pass


@dataclass(frozen=True)
class Describe(Query[tuple[int, int, list[str]] | None]):
    """A query for an order's price, how often its timer has fired, and the workers that have charged it.

    The reply is None if the order does not exist.
    """


type OrderMessage = Create | ChargeDue | Done[Charge] | Delete | Describe


class Order(ReplicatedActor[OrderMessage]):
    def __init__(self) -> None:
        self.reference = ""
        self.cents = 0
        self.timer_firings = 0
        self.charged_by: list[str] = []

    @casty.unique_index
    def by_reference(self) -> list[tuple[str]]:
        return [(self.reference,)]

    async def receive(self, msg: OrderMessage, ctx: ReplicatedContext[OrderMessage]) -> None:
        match msg:
            case Create(reference, cents):
                self.reference = reference
                self.cents = cents
                ctx.send_after(CHARGE_DELAY_SECONDS, ChargeDue())
            case ChargeDue():
                self.timer_firings += 1
                ctx.enqueue(Charge())
            case Done(job):
                self.charged_by.append(msg.result_of(job))
            case Delete():
                ctx.stop()
            case Describe():
                ctx.reply(None if ctx.is_new else (self.cents, self.timer_firings, self.charged_by))


@dataclass(frozen=True)
class PlaceOrder(Request[tuple[float, int]]):
    """A request to a customer actor to create an order, and to delete all but its last `KEPT_ORDERS`.

    The reply is the transaction's time and the number of deleted orders.
    """

    number: int
    cents: int


@dataclass(frozen=True)
class CountWrites(Query[int]):
    pass


@dataclass(frozen=True)
class OrderRow:
    number: int
    cents: int
    timer_firings: int
    charged_by: list[str]


@dataclass(frozen=True)
class Statement:
    """A customer's count of placed orders, its stored orders, and its entries in the orders' unique index.

    `indexed` has the actor keys that the index returns for the customer's order references, in order.
    """

    writes: int
    orders: list[OrderRow]
    indexed: list[str]


@dataclass(frozen=True)
class Inspect(Query[Statement]):
    """A query for a customer's data, which looks for every order numbered below `limit`."""

    limit: int


type CustomerMessage = PlaceOrder | CountWrites | Inspect


class Customer(ReplicatedActor[CustomerMessage]):
    def __init__(self) -> None:
        self.writes = 0
        self.orders: list[int] = []

    async def receive(self, msg: CustomerMessage, ctx: ReplicatedContext[CustomerMessage]) -> None:
        match msg:
            case PlaceOrder(number, cents):
                order = ctx.ref(f"order/{ctx.key}-{number}", Order)
                await order.ask(Create(reference_of(ctx.key, number), cents))
                self.orders.append(number)
                self.writes += 1
                expired = self.orders[:-KEPT_ORDERS]
                self.orders = self.orders[-KEPT_ORDERS:]
                for old_number in expired:
                    await ctx.ref(f"order/{ctx.key}-{old_number}", Order).ask(Delete())
                ctx.reply((ctx.time, len(expired)))
            case CountWrites():
                ctx.reply(self.writes)
            case Inspect(limit):
                statement = Statement(self.writes, [], [])
                for number in range(limit):
                    description = await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(Describe())
                    if description is not None:
                        statement.orders.append(OrderRow(number, *description))
                    entries = ctx.index("order", Order.by_reference).where(reference_of(ctx.key, number))
                    statement.indexed.extend(key for (key,) in entries.page(2))
                ctx.reply(statement)


def reference_of(customer: str, number: int) -> str:
    return f"{customer} #{number}"


class FencedError(casty.ApplicationError):
    """A `Checkpoint` refused a shopping basket actor, because a newer instance of it has taken over."""


@dataclass(frozen=True)
class Load(Request[dict[int, int]]):
    token: int


@dataclass(frozen=True)
class Save(Request[None]):
    token: int
    prices: dict[int, int]


class Checkpoint(ReplicatedActor[Load | Save]):
    def __init__(self) -> None:
        self.token = 0
        self.prices: dict[int, int] = {}

    async def receive(self, msg: Load | Save, ctx: ReplicatedContext[Load | Save]) -> None:
        if msg.token < self.token:
            raise FencedError(f"token {msg.token} was superseded by {self.token}")
        self.token = msg.token
        if isinstance(msg, Save):
            self.prices = msg.prices
        else:
            ctx.reply(self.prices)


@dataclass(frozen=True)
class AddItem(Request[None]):
    """A request to put an item in a basket. It is idempotent, because the item has a number."""

    number: int
    cents: int


@dataclass(frozen=True)
class ListItems(Request[dict[int, int]]):
    pass


class Basket(casty.Actor[AddItem | ListItems]):
    """A shopping basket: a distributed actor that saves its items to a replicated `Checkpoint` actor.

    It lists them from memory, so a second instance or a stale checkpoint would show up as lost items.
    """

    def __init__(self, key: str, lease: Lease) -> None:
        self.key = key
        self.lease = lease
        self.prices: dict[int, int] = {}

    async def on_start(self) -> None:
        self.checkpoint = self.context.system.ref(f"checkpoint/{self.key}", Checkpoint)
        self.prices = await self.checkpoint.ask(Load(self.lease.token), timeout=CALL_SECONDS)

    async def receive(self, msg: AddItem | ListItems, ctx: casty.Context[AddItem | ListItems]) -> None:
        match msg:
            case AddItem(number, cents):
                prices = self.prices | {number: cents}
                await self.checkpoint.ask(Save(self.lease.token, prices), timeout=CALL_SECONDS)
                self.prices = prices
                ctx.reply(None, to=msg)
            case ListItems():
                ctx.reply(self.prices, to=msg)


def setup(system: casty.DistributedActorSystem) -> None:
    """Declare the shop's actors on a member. Jobs are left to a separate `casty worker` process."""
    system.replicate("customer", Customer)
    system.replicate("order", Order)
    system.replicate("checkpoint", Checkpoint)
    system.distribute("basket", Basket, duration=LEASE_SECONDS)


def setup_embedded(system: casty.DistributedActorSystem) -> None:
    setup(system)
    system.worker(Charge, charge)


def setup_staging(system: casty.DistributedActorSystem) -> None:
    setup(system)
    system.worker(Charge, pretend_to_charge)


def work(client: casty.Client) -> None:
    client.worker(Charge, charge)
