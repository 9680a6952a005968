"""The application that the sweep runs: a small shop with an actor for each feature."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from random import Random
from string import ascii_lowercase
from typing import Any, Final
from uuid import UUID

from casty import (
    Actor,
    ActorRef,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
    Terminated,
    index,
)
from casty.types import Lease
from casty.workflow import Flow, Workflow

CITIES: Final = ("Lisbon", "São Paulo", "Zürich", "Kraków", "東京", "Nairobi", "Reykjavík")


@dataclass(frozen=True)
class Line:
    product: str
    quantity: int
    cents: int


@dataclass(frozen=True)
class Order(Request[int]):
    """The message of most workloads. Its reply is its `total`."""

    id: UUID
    city: str
    placed: datetime
    lines: tuple[Line, ...]
    note: str | None

    @property
    def total(self) -> int:
        return sum(line.quantity * line.cents for line in self.lines)


def make_orders(count: int) -> list[Order]:
    """Return orders of varied sizes, which are the same in every run."""
    rng = Random(count)
    words = ["".join(rng.choices(ascii_lowercase, k=rng.randint(2, 12))) for _ in range(500)]
    return [
        Order(
            UUID(int=rng.getrandbits(128)),
            rng.choice(CITIES),
            datetime(2025, 1, 1, tzinfo=UTC) + timedelta(seconds=rng.uniform(0, 3e7)),
            tuple(
                Line(product, rng.randint(1, 9), rng.randint(1, 99_999))
                for product in rng.sample(words, rng.randint(1, 5))
            ),
            " ".join(rng.choices(words, k=rng.randint(1, 40))) if rng.random() < 0.3 else None,
        )
        for _ in range(count)
    ]


@dataclass
class Parcel:
    """A mutable record, which a snapshot must keep as one object however many collections hold it."""

    order: Order
    stops: list[str]


@dataclass(frozen=True)
class Total(Query[int]):
    """A query for the sum of the orders that an actor has counted."""


@dataclass(frozen=True)
class Defer:
    """Count an order when a timer fires."""

    order: Order
    seconds: float


class Till(Actor[Order | Defer | Total]):
    """An ordinary actor that adds up its orders."""

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: Order | Defer | Total, ctx: Context[Order | Defer | Total]) -> None:
        match msg:
            case Order():
                self.total += msg.total
                ctx.reply(msg.total, to=msg)
            case Defer(order, seconds):
                ctx.send_after(seconds, order)
            case Total():
                ctx.reply(self.total)


class Cart(Till):
    """A `Till` that runs as a distributed actor."""

    def __init__(self, key: str, lease: Lease) -> None:
        super().__init__()


class Watcher(Actor[ActorRef[Any]]):
    """An actor that watches the ref that it receives, and reports when that actor has stopped."""

    def __init__(self, stopped: asyncio.Queue[Terminated]) -> None:
        self.stopped = stopped

    async def receive(self, msg: ActorRef[Any], ctx: Context[ActorRef[Any]]) -> None:
        ctx.watch(msg)
        ctx.reply(None)

    async def on_terminated(self, event: Terminated) -> None:
        self.stopped.put_nowait(event)


class Purchase(ReplicatedActor[Order | Total]):
    """A replicated actor that stores one order. Its type has an index and a change feed."""

    def __init__(self) -> None:
        self.order: Order | None = None

    @index
    def by_city(self) -> list[tuple[str, datetime]]:
        return [(self.order.city, self.order.placed)] if self.order else []

    async def receive(self, msg: Order | Total, ctx: ReplicatedContext[Order | Total]) -> None:
        if isinstance(msg, Order):
            self.order = msg
        ctx.reply(self.order.total if self.order else 0)


@dataclass(frozen=True)
class Charge(Job[int]):
    order: Order


async def charge(job: Charge, ctx: JobContext) -> int:
    return job.order.total


@dataclass(frozen=True)
class Bill:
    """Count an order: a ledger does so when its job has finished, and a workflow in a step."""

    order: Order


@dataclass(frozen=True)
class FindRow(Query[int]):
    """A query for the total of the first order in the table whose id is at least `id`."""

    id: UUID


@dataclass(frozen=True)
class FindKey(Query[str]):
    """A query for the key of the first purchase in a city since a time."""

    city: str
    since: datetime


type LedgerMessage = Order | Defer | Bill | Done[Charge] | Total | FindRow | FindKey


class Ledger(ReplicatedActor[LedgerMessage]):
    """A replicated actor that adds up its orders, and keeps them in a table."""

    def __init__(self) -> None:
        self.total = 0
        self.orders = Table[UUID, Order]()

    async def receive(self, msg: LedgerMessage, ctx: ReplicatedContext[LedgerMessage]) -> None:
        match msg:
            case Order():
                self.total += msg.total
                self.orders[msg.id] = msg
                ctx.reply(msg.total, to=msg)
            case Defer(order, seconds):
                ctx.send_after(seconds, order)
            case Bill(order):
                ctx.enqueue(Charge(order))
            case Done():
                self.total += msg.job.order.total
            case Total():
                ctx.reply(self.total, to=msg)
            case FindRow():
                _, order = next(self.orders.range(msg.id))
                ctx.reply(order.total, to=msg)
            case FindKey(city, since):
                [(_, key)] = ctx.index("purchase", Purchase.by_city).where(city).range(since).page(1)
                ctx.reply(key, to=msg)


@dataclass(frozen=True)
class Approve:
    """Let a `Review` read this many orders."""

    orders: int


class Review(Workflow[Bill | Approve, int]):
    """A workflow that waits for an approval, and then takes a step for each order."""

    @staticmethod
    async def run(flow: Flow) -> int:
        approval = await flow.receive("approval", Approve)
        bills = [await flow.receive(f"bill {number}", Bill) for number in range(approval.orders)]
        return sum(bill.order.total for bill in bills)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("purchase", Purchase, changes=True)
    system.replicate("ledger", Ledger)
    system.distribute("cart", Cart)
    Review.declare(system, "review")
