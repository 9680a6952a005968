"""The shop's actors. A checkout is one transaction, and each call to a provider is a job.

Checkout reserves stock and store credit, then charges a card and books a shipment through unreliable
providers. The order is a *saga*: if a step fails or the parcel doesn't arrive within three days, it undoes
the earlier steps. Stock, wallets and charges stay consistent even when leaders and workers crash.

| Requirement | Feature | Code |
|---|---|---|
| Reserve everything or nothing | A transaction | `Order.check_out` |
| Report "sold out" | `ApplicationError` | `Stock` |
| Call providers reliably | Jobs | `Order.continue_after` |
| Enforce a delivery deadline | A timer | `Order.check_out` |
| Retry requests safely | `idempotency_key` | `shop_web.py` |
| Wait for the outcome | `observe` | `shop_web.py` |
| Keep email addresses unique | A unique index | `Customer.by_email` |
| Page through a customer's orders | An index | `Order.by_customer` |
| Run SQL reports | `changes` | `shop_copy.py` |

An order moves through these states, waiting for the jobs in parentheses:

```text
paying (Charge) ──> booking (Ship) ──> shipped ──> delivered
   │                  │       │           │            ^
   │                  │       v           v            │ too late
   │                  │      recalling (Recall) ───────┘
   │                  v           │
   ├───────> refunding (Refund) <─┘
   v                  │
cancelled <───────────┘
```

A rejected recall or refund needs human attention. `Order` does not handle `Failed` for those jobs, so they
become dead letters and the order stays in the `stuck` view.

A real shop would authenticate customers, verify webhook signatures, and store tokens instead of card details.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal

from casty import (
    ApplicationError,
    DistributedActorSystem,
    Done,
    Failed,
    Internal,
    Job,
    JobHandle,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    index,
    unique_index,
)

type Product = Literal["tea", "cup", "pot"]
type Status = Literal["paying", "booking", "shipped", "delivered", "recalling", "refunding", "cancelled"]

PRICES: dict[Product, int] = {"tea": 450, "cup": 900, "pot": 2900}
DELIVERY_TIME = timedelta(days=3)
PAGE_SIZE = 20

# ---- Messages


@dataclass(frozen=True)
class Checkout:
    customer: str
    items: dict[Product, int]
    card: str
    address: str


@dataclass(frozen=True)
class Cancel:
    reason: str


@dataclass(frozen=True)
class Delivered:
    """The carrier's delivery notification, which may arrive early, twice or not at all."""


@dataclass(frozen=True)
class Summary:
    customer: str
    status: Status
    since: float
    tracking: str
    problem: str


@dataclass(frozen=True)
class Show(Query[Summary]):
    pass


@dataclass(frozen=True)
class Take(Request[int], Internal):
    """Withdraw stock or credit, and reply with the amount taken."""

    amount: int


@dataclass(frozen=True)
class Add:
    amount: int


@dataclass(frozen=True)
class Amount(Query[int]):
    pass


@dataclass(frozen=True)
class SetEmail:
    email: str


@dataclass(frozen=True)
class OpenOrders(Query[dict[str, Summary]]):
    pass


@dataclass(frozen=True)
class Page:
    total: int
    orders: dict[str, Summary]


@dataclass(frozen=True)
class History(Query[Page]):
    """Get a page of a customer's orders, newest first."""

    offset: int = 0


class SoldOutError(ApplicationError):
    pass


class UnknownOrderError(ApplicationError):
    pass


# ---- Jobs


class Call[R](Job[R]):
    timeout = 5  # Must exceed the provider's processing time.


@dataclass(frozen=True)
class Charge(Call[None]):
    order: str
    card: str
    cents: int
    max_attempts = 4


@dataclass(frozen=True)
class Ship(Call[str]):
    """Book a shipment and return its tracking number."""

    order: str
    items: dict[Product, int]
    address: str


@dataclass(frozen=True)
class Recall(Call[bool]):
    """Recall the parcel booked by a `Ship` job, if any. Return False if it was already delivered."""

    shipment: str
    max_crashes = None  # The order waits for the result.


@dataclass(frozen=True)
class Refund(Call[None]):
    """Refund the payment made by a `Charge` job, if any."""

    payment: str
    max_crashes = None  # Never give up, however many workers die.


type Outcome = Done[Charge | Ship | Recall | Refund] | Failed[Charge | Ship]
type OrderMessage = Checkout | Cancel | Delivered | Show | Outcome
type CustomerMessage = SetEmail | OpenOrders | History

# ---- Actors


class Stock(ReplicatedActor[Take | Add | Amount]):
    def __init__(self, count: int) -> None:
        self.count = count

    async def receive(self, msg: Take | Add | Amount, ctx: ReplicatedContext[Take | Add | Amount]) -> None:
        match msg:
            case Take(count) if count > self.count:
                raise SoldOutError(f"{ctx.key}: {count} wanted, {self.count} left")
            case Take(count):
                self.count -= count
                ctx.reply(count, to=msg)
            case Add(count):
                self.count += count
            case Amount():
                ctx.reply(self.count, to=msg)


class Wallet(ReplicatedActor[Take | Add | Amount]):
    """A customer's store credit. `Take` withdraws at most the available balance."""

    def __init__(self, cents: int) -> None:
        self.cents = cents

    async def receive(self, msg: Take | Add | Amount, ctx: ReplicatedContext[Take | Add | Amount]) -> None:
        match msg:
            case Take(cents):
                taken = min(cents, self.cents)
                self.cents -= taken
                ctx.reply(taken, to=msg)
            case Add(cents):
                self.cents += cents
            case Amount():
                ctx.reply(self.cents, to=msg)


class Customer(ReplicatedActor[CustomerMessage]):
    def __init__(self) -> None:
        self.email = ""

    @unique_index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email.lower(),)] if self.email else []

    async def receive(self, msg: CustomerMessage, ctx: ReplicatedContext[CustomerMessage]) -> None:
        match msg:
            case SetEmail(email):
                self.email = email
            case OpenOrders():
                unfinished = ctx.index("order", Order.open_by_customer).where(ctx.key)
                keys = [key for (key,) in unfinished.page(len(unfinished))]
                ctx.reply(await self.summaries(keys), to=msg)
            case History(offset):
                orders = ctx.index("order", Order.by_customer).where(ctx.key)
                keys = [key for _, key in orders.page(PAGE_SIZE, offset=offset, reverse=True)]
                ctx.reply(Page(len(orders), await self.summaries(keys)), to=msg)

    async def summaries(self, keys: list[str]) -> dict[str, Summary]:
        return {key: await self.context.ref(f"order/{key}", Order).ask(Show()) for key in keys}


class Order(ReplicatedActor[OrderMessage]):
    def __init__(self) -> None:
        self.cart = Checkout(customer="", items={}, card="", address="")
        self.credit = 0
        self.status: Status = "paying"
        self.placed = datetime.fromtimestamp(0, UTC)
        self.since = 0.0
        self.jobs: dict[Status, JobHandle] = {}
        self.tracking = ""
        self.problem = ""

    @index
    def by_customer(self) -> list[tuple[str, datetime]]:
        return [(self.cart.customer, self.placed)]

    @index
    def open_by_customer(self) -> list[tuple[str]]:
        return [] if self.status in ("delivered", "cancelled") else [(self.cart.customer,)]

    async def receive(self, msg: OrderMessage, ctx: ReplicatedContext[OrderMessage]) -> None:
        match msg:
            case Checkout() if ctx.is_new:
                await self.check_out(msg)
            case _ if ctx.is_new:
                raise UnknownOrderError(f"there is no order {ctx.key}")
            case Show():
                summary = Summary(self.cart.customer, self.status, self.since, self.tracking, self.problem)
                ctx.reply(summary, to=msg)
            case Cancel(reason) if self.status in ("paying", "booking"):
                self.problem = reason
                self.jobs[self.status].cancel()  # An attempt may be running, so undo it only once it finishes.
            case Cancel(reason) if self.status == "shipped":
                self.problem = reason
                self.enter("recalling", Recall(self.jobs["booking"].id))
            case Delivered() if self.status in ("booking", "shipped", "recalling"):
                self.enter("delivered")
            case Done() | Failed() if self.status != "delivered":
                await self.continue_after(msg)
            case _:
                pass  # Ignore duplicate and late messages.

    async def check_out(self, cart: Checkout) -> None:
        """Reserve credit and stock, and start the payment. A sold-out product rolls everything back."""
        ctx, self.cart = self.context, cart
        total = sum(PRICES[product] * count for product, count in cart.items.items())
        self.credit = await ctx.ref(f"wallet/{cart.customer}", Wallet).ask(Take(total // 2))
        for product, count in cart.items.items():
            await ctx.ref(f"stock/{product}", Stock).ask(Take(count))
        self.placed = datetime.fromtimestamp(ctx.time, UTC)
        ctx.send_after(DELIVERY_TIME, Cancel("not delivered in time"))
        self.enter("paying", Charge(ctx.key, cart.card, total - self.credit))

    async def continue_after(self, outcome: Outcome) -> None:
        if isinstance(outcome, Failed):
            self.problem = self.problem or str(outcome.error)
        match outcome:
            case Done(Charge()) if not self.problem:
                self.enter("booking", Ship(self.context.key, self.cart.items, self.cart.address))
            case Done(Ship() as job) if not self.problem:
                self.tracking = outcome.result_of(job)
                self.enter("shipped")
            case Done(Ship()) | Failed(Ship(), may_have_acted=True):
                self.enter("recalling", Recall(outcome.id))
            case Done(Recall() as job) if not outcome.result_of(job):
                self.enter("delivered")
            case Done(Refund()) | Failed(Charge(), may_have_acted=False):
                await self.give_back()
                self.enter("cancelled")
            case _:  # the card may be charged, and no parcel is on its way
                self.enter("refunding", Refund(self.jobs["paying"].id))

    def enter(self, status: Status, job: Charge | Ship | Recall | Refund | None = None) -> None:
        self.status, self.since = status, self.context.time
        if job is not None:
            self.jobs[status] = self.context.enqueue(job)

    async def give_back(self) -> None:
        await self.context.ref(f"wallet/{self.cart.customer}", Wallet).ask(Add(self.credit))
        for product, count in self.cart.items.items():
            await self.context.ref(f"stock/{product}", Stock).ask(Add(count))


def setup(system: DistributedActorSystem) -> None:
    system.replicate("stock", Stock, count=10)
    system.replicate("wallet", Wallet, cents=500)
    system.replicate("customer", Customer)
    system.replicate("order", Order, changes=True)
