"""The benchmark adapter for Casty's transfer and checkout workloads."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import partial

import pydantic

from bench.counters import CLIENTS, IN_FLIGHT, KEYS
from bench.peers.casty import certificates, cluster, hosting, roles_of
from bench.shop import BALANCE, STOCK, Checkouts, Transfers, receipt_of
from bench.worker import Options, Worker
from casty import (
    ApplicationError,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    ReplicatedRef,
    Request,
    Table,
    Timer,
    connect,
)


class Tier(Enum):
    """An account's service tier."""

    BASIC = "basic"
    GOLD = "gold"


@dataclass(frozen=True)
class Address:
    """An account owner's postal address."""

    street: str
    city: str
    code: str


@dataclass(frozen=True)
class Owner:
    """The contact details of an account's owner."""

    name: str
    email: str
    address: Address


@dataclass
class Limits:
    """An account's spending limits and the amount used so far, in cents."""

    daily: int
    used: int
    single: int


@dataclass(frozen=True)
class Posting:
    """A ledger entry that records one side of a transfer."""

    id: str
    other: str
    cents: int
    at: float


class Transfer(pydantic.BaseModel):
    """A request to move money to another account. The reply is a `Receipt`."""

    id: str
    to: str
    cents: int
    memo: str = ""
    at: datetime


@dataclass(frozen=True)
class Receipt:
    """The reply to a transfer, with the source account's new balance."""

    id: str
    balance: int


@dataclass(frozen=True)
class Credit(Request[None]):
    """A request to add a transfer's amount to the destination account."""

    id: str
    source: str
    cents: int


@dataclass(frozen=True)
class Review:
    """A timer message that an account receives an hour after its last outgoing transfer."""

    id: str


@dataclass(frozen=True)
class Audit(Query[tuple[int, int]]):
    """A query for an account's balance and number of postings."""


type AccountMessage = Transfer | Credit | Review | Audit
type Accounts = list[ReplicatedRef[AccountMessage]]


class Account(ReplicatedActor[AccountMessage]):
    """A realistic bank account with ten attributes and a table of postings.

    Each transfer credits the other account, inserts a row and replaces a timer.
    """

    def __init__(self) -> None:
        self.owner = Owner("Ada Example", "ada@example.org", Address("1 Long Street", "Town", "12345"))
        self.tier = Tier.BASIC
        self.currency = "EUR"
        self.balance = BALANCE
        self.rate = Decimal("0.015")
        self.limits = Limits(10**12, 0, 10**6)
        self.recent: list[Posting] = []
        self.opened = datetime(2026, 1, 1, tzinfo=UTC)
        self.credits = 0
        self.review: Timer | None = None
        self.postings = Table[str, Posting]()

    async def receive(self, msg: AccountMessage, ctx: ReplicatedContext[AccountMessage]) -> None:
        if ctx.is_new:  # equal values in all accounts would be cheaper than real ones
            self.owner = Owner(f"Owner {ctx.key}", f"{ctx.key}@example.org", self.owner.address)
            self.opened = datetime.fromtimestamp(ctx.time, UTC)
        match msg:
            case Transfer():
                if msg.cents > min(self.balance, self.limits.single):
                    raise ApplicationError("the amount is too high")
                posting = Posting(msg.id, msg.to, -msg.cents, ctx.time)
                self.balance -= msg.cents
                self.limits.used += msg.cents
                self.recent = [*self.recent[-2:], posting]
                self.postings[msg.id] = posting
                await ctx.ref(f"account/{msg.to}", Account).ask(Credit(msg.id, ctx.key, msg.cents))
                if self.review is not None:
                    self.review.cancel()
                self.review = ctx.send_after(3600, Review(msg.id))
                ctx.reply(Receipt(msg.id, self.balance))
            case Credit():
                self.balance += msg.cents
                self.credits += 1
                self.recent = [*self.recent[-2:], Posting(msg.id, msg.source, msg.cents, ctx.time)]
            case Review():
                self.review = None
            case Audit():
                ctx.reply((self.balance, len(self.postings)))


@dataclass(frozen=True)
class Take(Request[None]):
    """A request to remove one unit from a product's stock."""


@dataclass(frozen=True)
class Stock(Query[int]):
    """A query for the number of units in stock."""


class Product(ReplicatedActor[Take | Stock]):
    """An actor that tracks one product's stock."""

    def __init__(self) -> None:
        self.stock = STOCK

    async def receive(self, msg: Take | Stock, ctx: ReplicatedContext[Take | Stock]) -> None:
        if isinstance(msg, Take):
            self.stock -= 1
        else:
            ctx.reply(self.stock)


@dataclass(frozen=True)
class Checkout(Request[None]):
    """A request to reserve one unit of each product and enqueue the payment."""

    products: list[int]


@dataclass(frozen=True)
class Charge(Job[str]):
    """A job that simulates charging for an order, and returns a receipt."""

    order: str


@dataclass(frozen=True)
class Outcome(Query[str | None]):
    """A query for an order's receipt, which is None until the payment has finished."""


type OrderMessage = Checkout | Done[Charge] | Outcome


class Order(ReplicatedActor[OrderMessage]):
    """An actor that runs one checkout and stores its receipt."""

    def __init__(self) -> None:
        self.receipt: str | None = None

    async def receive(self, msg: OrderMessage, ctx: ReplicatedContext[OrderMessage]) -> None:
        match msg:
            case Checkout(products):
                for product in products:
                    await ctx.ref(f"product/{product}", Product).ask(Take())
                ctx.enqueue(Charge(ctx.key))
            case Done(job):
                self.receipt = msg.result_of(job)
            case Outcome():
                ctx.reply(self.receipt)


def host(options: Options, number: int, seeds: list[str]) -> AbstractAsyncContextManager[Worker]:
    return hosting({"account": Account, "product": Product, "order": Order}, options, number, seeds)


@asynccontextmanager
async def transfers(options: Options) -> AsyncIterator[Transfers]:
    async with cluster("host", options, "casty_shop") as members, AsyncExitStack() as stack:
        await roles_of(members)
        seeds = [each.listen for each in members]

        async def connect_accounts() -> Accounts:
            client = await stack.enter_async_context(connect(seeds, tls=certificates(options)))
            return [client.ref(f"account/{key}", Account) for key in range(KEYS)]

        shared = await connect_accounts()
        idle = [await connect_accounts() for _ in range(CLIENTS)]

        async def transfer(accounts: Accounts, name: str, source: int, target: int, cents: int) -> None:
            await accounts[source].ask(Transfer(id=name, to=str(target), cents=cents, at=datetime.now(UTC)))

        async def transfer_alone(name: str, source: int, target: int, cents: int) -> None:
            accounts = idle.pop()
            await transfer(accounts, name, source, target, cents)
            idle.append(accounts)

        yield Transfers(
            partial(transfer, shared),
            lambda key: shared[key].ask(Audit()),
            lambda: roles_of(members),
            transfer_alone,
        )


@asynccontextmanager
async def checkouts(options: Options) -> AsyncIterator[Checkouts]:
    """Set up the checkout workload, in which each operation observes its order until the receipt is stored.

    The client process also runs the payment jobs, as it does with DBOS.
    """

    async def charge(job: Charge, ctx: JobContext) -> str:
        return receipt_of(job.order)

    async with cluster("host", options, "casty_shop") as members:
        await roles_of(members)
        async with connect([each.listen for each in members], tls=certificates(options)) as client:
            client.worker(Charge, charge, concurrency=IN_FLIGHT)

            async def checkout(name: str, products: list[int]) -> None:
                order = client.ref(f"order/{name}", Order)
                await order.ask(Checkout(products))
                async with aclosing(order.observe(Outcome())) as receipts:
                    while await anext(receipts) is None:
                        pass

            yield Checkouts(
                checkout,
                lambda name: client.ref(f"order/{name}", Order).ask(Outcome()),
                lambda product: client.ref(f"product/{product}", Product).ask(Stock()),
                lambda: roles_of(members),
            )
