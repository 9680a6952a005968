"""The five transactions as replicated actors, modelled as the manual's guide "Model your data" advises."""

import asyncio
from dataclasses import dataclass, replace
from datetime import datetime
from decimal import Decimal
from itertools import batched, islice
from typing import Any, Final

from bench.tpcc.model import (
    BAD_CREDIT,
    DISTRICTS,
    START,
    CustomerData,
    CustomerSummary,
    Delivery,
    DistrictSummary,
    History,
    Item,
    Key,
    Line,
    NewOrder,
    OrderData,
    OrderStatus,
    OrderSummary,
    Paid,
    Payment,
    Person,
    Population,
    Receipt,
    Reply,
    Site,
    State,
    Status,
    Stock,
    StockLevel,
    StockSummary,
    Transaction,
    brand_of,
    remaining_stock,
)
from bench.worker import TIMEOUT_SECONDS
from casty import (
    ApplicationError,
    ClusterHandle,
    Internal,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
    index,
)

# Loads and audits are split into transactions that stay well within the default time limit.
ROWS_PER_CALL: Final = 500
ACTORS_PER_CALL: Final = 100


class UnknownItemError(ApplicationError):
    """An order names an item that is not in the catalog."""


def parse_key(key: str) -> Key:
    """Parse the key of a customer or an order, such as "3-1207"."""
    district, number = key.split("-")
    return int(district), int(number)


@dataclass(frozen=True)
class AddItems:
    """A request to load rows into the catalog."""

    rows: dict[int, Item]


@dataclass(frozen=True)
class GetItems(Query[list[Item]]):
    """A query for catalog entries, which raises `UnknownItemError` if one is missing."""

    items: list[int]


class Catalog(ReplicatedActor[AddItems | GetItems]):
    """The table of all items."""

    def __init__(self) -> None:
        self.items = Table[int, Item]()

    async def receive(self, msg: AddItems | GetItems, ctx: ReplicatedContext[AddItems | GetItems]) -> None:
        match msg:
            case GetItems(items):
                try:
                    ctx.reply([self.items[item] for item in items], to=msg)
                except KeyError as error:
                    raise UnknownItemError(f"there is no item {error}") from None
            case AddItems(rows):
                self.items.update(rows)


@dataclass(frozen=True)
class OpenWarehouse:
    """A request to initialize the warehouse."""

    site: Site
    ytd: Decimal


@dataclass(frozen=True)
class AddStock:
    """A request to load rows into the warehouse's stock."""

    rows: dict[int, Stock]


@dataclass(frozen=True)
class GetTax(Query[Decimal]):
    """A query for the warehouse's tax rate."""


@dataclass(frozen=True)
class Collect(Request[Site], Internal):
    """A request to add a payment to the warehouse's total."""

    amount: Decimal


@dataclass(frozen=True)
class TakeStock(Request[list[tuple[int, str, str]]], Internal):
    """A request to take items from stock. The reply has each one's remaining quantity, note and data."""

    district: int
    wanted: list[tuple[int, int]]


@dataclass(frozen=True)
class CountLowStock(Query[int]):
    """A query for the number of the given items whose stock is below a threshold."""

    items: set[int]
    threshold: int


@dataclass(frozen=True)
class AuditWarehouse(Query[tuple[Decimal, dict[int, StockSummary]]]):
    """A query for the warehouse's total, and one page of its stock."""

    first_item: int


type WarehouseMessage = OpenWarehouse | AddStock | GetTax | Collect | TakeStock | CountLowStock | AuditWarehouse


class Warehouse(ReplicatedActor[WarehouseMessage]):
    """The only warehouse, with its table of stock."""

    def __init__(self) -> None:
        self.site = Site("", "", Decimal())
        self.ytd = Decimal()
        self.stock = Table[int, Stock]()

    async def receive(self, msg: WarehouseMessage, ctx: ReplicatedContext[WarehouseMessage]) -> None:
        match msg:
            case GetTax():
                ctx.reply(self.site.tax, to=msg)
            case Collect(amount):
                self.ytd += amount
                ctx.reply(self.site, to=msg)
            case TakeStock():
                ctx.reply(self._take(msg), to=msg)
            case CountLowStock(items, threshold):
                ctx.reply(sum(self.stock[item].quantity < threshold for item in items), to=msg)
            case OpenWarehouse():
                self.site = msg.site
                self.ytd = msg.ytd
            case AddStock(rows):
                self.stock.update(rows)
            case AuditWarehouse(first_item):
                page = islice(self.stock.range(first_item), ROWS_PER_CALL)
                stock = {item: StockSummary(row.quantity, row.ytd, row.orders) for item, row in page}
                ctx.reply((self.ytd, stock), to=msg)

    def _take(self, msg: TakeStock) -> list[tuple[int, str, str]]:
        taken = []
        for item, quantity in msg.wanted:
            row = self.stock.get(item)
            if row is None:
                continue  # the catalog rejects the order later, which rolls back the other rows
            remaining = remaining_stock(row.quantity, quantity)
            self.stock[item] = replace(row, quantity=remaining, ytd=row.ytd + quantity, orders=row.orders + 1)
            taken.append((remaining, row.notes[msg.district - 1], row.data))
        return taken


@dataclass(frozen=True)
class GetCustomer(Query[tuple[Person, Decimal]]):
    """A query for a customer's details and balance."""


@dataclass(frozen=True)
class Pay(Request[tuple[Person, Decimal, str]], Internal):
    """A request to record a payment. The reply has the customer's details, balance and credit remarks."""

    payment: History


@dataclass(frozen=True)
class Charge(Internal):
    """A request to add a delivered order's amount to a customer's balance."""

    amount: Decimal


@dataclass(frozen=True)
class AuditCustomer(Query[CustomerSummary]):
    """A query for a customer's summary."""


type CustomerMessage = CustomerData | GetCustomer | Pay | Charge | AuditCustomer


class Customer(ReplicatedActor[CustomerMessage]):
    """One customer, with a table of their payments."""

    def __init__(self) -> None:
        self.person = Person("", "", "", "", START, "", Decimal(), Decimal())
        self.balance = Decimal()
        self.ytd = Decimal()
        self.payments = 0
        self.deliveries = 0
        self.data = ""
        self.history = Table[int, History]()

    @index
    def by_name(self) -> list[tuple[int, str, str]]:
        district, _ = parse_key(self.context.key)
        return [(district, self.person.last, self.person.first)]

    async def receive(self, msg: CustomerMessage, ctx: ReplicatedContext[CustomerMessage]) -> None:
        match msg:
            case GetCustomer():
                ctx.reply((self.person, self.balance), to=msg)
            case Pay(payment):
                self._record(payment)
                remarks = ""
                if self.person.credit == BAD_CREDIT:
                    self.data = f"{ctx.key} {payment.amount} {self.data}"[:500]
                    remarks = self.data[:200]
                ctx.reply((self.person, self.balance, remarks), to=msg)
            case Charge(amount):
                self.balance += amount
                self.deliveries += 1
            case CustomerData():
                self.person = msg.person
                self.data = msg.data
                self._record(msg.payment)
            case AuditCustomer():
                paid = sum((row.amount for row in self.history.values()), Decimal())
                summary = CustomerSummary(
                    self.balance, self.ytd, self.payments, self.deliveries, self.data, paid
                )
                ctx.reply(summary, to=msg)

    def _record(self, payment: History) -> None:
        self.balance -= payment.amount
        self.ytd += payment.amount
        self.payments += 1
        self.history[self.payments] = payment


@dataclass(frozen=True)
class GetOrder(Query[OrderData]):
    """A query for a whole order."""


@dataclass(frozen=True)
class GetOrderedItems(Query[list[int]]):
    """A query for the item numbers in an order."""


@dataclass(frozen=True)
class Deliver(Internal):
    """A request to mark an order as delivered, and to charge its customer."""

    carrier: int
    at: datetime


@dataclass(frozen=True)
class AuditOrder(Query[OrderSummary]):
    """A query for an order's summary."""


type OrderMessage = OrderData | GetOrder | GetOrderedItems | Deliver | AuditOrder


class Order(ReplicatedActor[OrderMessage]):
    """One order with its lines. The index `undelivered` stands for TPC-C's table NEW-ORDER."""

    def __init__(self) -> None:
        self.order = OrderData(0, START, None, ())

    @index
    def by_customer(self) -> list[tuple[int, int, int]]:
        district, number = parse_key(self.context.key)
        return [(district, self.order.customer, number)]

    @index
    def undelivered(self) -> list[tuple[int, int]]:
        return [parse_key(self.context.key)] if self.order.carrier is None else []

    async def receive(self, msg: OrderMessage, ctx: ReplicatedContext[OrderMessage]) -> None:
        match msg:
            case OrderData():
                self.order = msg
            case GetOrder():
                ctx.reply(self.order, to=msg)
            case GetOrderedItems():
                ctx.reply([line.item for line in self.order.lines], to=msg)
            case Deliver(carrier, at):
                lines = tuple(replace(line, delivered=at) for line in self.order.lines)
                self.order = replace(self.order, carrier=carrier, lines=lines)
                district, _ = parse_key(ctx.key)
                customer = ctx.ref(f"customer/{district}-{self.order.customer}", Customer)
                await customer.ask(Charge(self._amount()))
            case AuditOrder():
                summary = OrderSummary(
                    customer=self.order.customer,
                    carrier=self.order.carrier,
                    lines=len(self.order.lines),
                    delivered_lines=sum(line.delivered is not None for line in self.order.lines),
                    amount=self._amount(),
                    quantity=sum(line.quantity for line in self.order.lines),
                )
                ctx.reply(summary, to=msg)

    def _amount(self) -> Decimal:
        return sum((line.amount for line in self.order.lines), Decimal())


@dataclass(frozen=True)
class OpenDistrict:
    """A request to initialize a district."""

    site: Site
    ytd: Decimal
    next_order: int


@dataclass(frozen=True)
class Write(Request[Receipt | Paid]):
    """A request to run a transaction that changes a district."""

    transaction: NewOrder | Payment


@dataclass(frozen=True)
class Read(Query[Status | int]):
    """A query that runs a read-only transaction."""

    transaction: OrderStatus | StockLevel


@dataclass(frozen=True)
class AuditDistrict(Query[DistrictSummary]):
    """A query for a district's summary."""


type DistrictMessage = OpenDistrict | Write | Read | AuditDistrict


class District(ReplicatedActor[DistrictMessage]):
    """One district, which runs every transaction except `Delivery`."""

    def __init__(self) -> None:
        self.site = Site("", "", Decimal())
        self.ytd = Decimal()
        self.next_order = 1

    async def receive(self, msg: DistrictMessage, ctx: ReplicatedContext[DistrictMessage]) -> None:
        match msg:
            case Write(NewOrder() as order):
                ctx.reply(await self._new_order(order))
            case Write(Payment() as payment):
                ctx.reply(await self._payment(payment))
            case Read(OrderStatus() as status):
                ctx.reply(await self._order_status(status))
            case Read(StockLevel() as level):
                ctx.reply(await self._stock_level(level))
            case OpenDistrict():
                self.site = msg.site
                self.ytd = msg.ytd
                self.next_order = msg.next_order
            case AuditDistrict():
                undelivered = ctx.index("order", Order.undelivered).where(int(ctx.key))
                numbers = [number for number, _ in undelivered.page(self.next_order)]
                ctx.reply(DistrictSummary(self.ytd, self.next_order, numbers), to=msg)

    async def _new_order(self, request: NewOrder) -> Receipt:
        ctx = self.context
        number = self.next_order
        self.next_order += 1
        warehouse = ctx.ref("warehouse", Warehouse)
        tax = self.site.tax + await warehouse.ask(GetTax())
        person, _ = await ctx.ref(f"customer/{ctx.key}-{request.customer}", Customer).ask(GetCustomer())
        taken = await warehouse.ask(TakeStock(request.district, request.wanted))
        items = await ctx.ref("catalog", Catalog).ask(GetItems([key for key, _ in request.wanted]))

        lines = []
        receipt_lines = []
        for (key, quantity), item, (remaining, note, data) in zip(request.wanted, items, taken, strict=True):
            amount = quantity * item.price
            lines.append(Line(key, quantity, amount, note, None))
            receipt_lines.append((item.name, remaining, brand_of(item.data, data), amount))
        order = OrderData(request.customer, request.at, None, tuple(lines))
        await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(order)
        total = sum(line.amount for line in lines) * (1 - person.discount) * (1 + tax)
        return Receipt(number, person.last, person.credit, total, receipt_lines)

    async def _payment(self, request: Payment) -> Paid:
        ctx = self.context
        self.ytd += request.amount
        warehouse = await ctx.ref("warehouse", Warehouse).ask(Collect(request.amount))
        customer = self._find_customer(request)
        payment = History(request.at, request.amount, f"{warehouse.name}    {self.site.name}")
        person, balance, remarks = await ctx.ref(f"customer/{ctx.key}-{customer}", Customer).ask(Pay(payment))
        return Paid(warehouse.address, self.site.address, customer, person, balance, remarks)

    async def _order_status(self, request: OrderStatus) -> Status:
        ctx = self.context
        customer = self._find_customer(request)
        person, balance = await ctx.ref(f"customer/{ctx.key}-{customer}", Customer).ask(GetCustomer())
        orders = ctx.index("order", Order.by_customer).where(request.district).where(customer)
        [(number, key)] = orders.page(1, reverse=True)
        order = await ctx.ref(f"order/{key}", Order).ask(GetOrder())
        return Status(person.first, person.last, balance, number, order)

    async def _stock_level(self, request: StockLevel) -> int:
        ctx = self.context
        items = set[int]()
        for number in range(self.next_order - 20, self.next_order):
            items.update(await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(GetOrderedItems()))
        return await ctx.ref("warehouse", Warehouse).ask(CountLowStock(items, request.threshold))

    def _find_customer(self, request: Payment | OrderStatus) -> int:
        """Return a customer's number. A last name selects the middle match, ordered by first name."""
        if isinstance(request.customer, int):
            return request.customer
        customers = self.context.index("customer", Customer.by_name)
        matches = customers.where(request.district).where(request.customer)
        [(_, key)] = matches.page(1, offset=(len(matches) - 1) // 2)
        _, number = parse_key(key)
        return number


@dataclass(frozen=True)
class Import:
    """A request to create customers and orders, by address."""

    rows: dict[str, CustomerData | OrderData]


@dataclass(frozen=True)
class AuditCustomers(Query[list[CustomerSummary]]):
    """A query for the summaries of several customers."""

    keys: tuple[str, ...]


@dataclass(frozen=True)
class AuditOrders(Query[list[OrderSummary]]):
    """A query for the summaries of several orders."""

    keys: tuple[str, ...]


type OfficeMessage = Delivery | Import | AuditCustomers | AuditOrders


class Office(ReplicatedActor[OfficeMessage]):
    """A stateless actor for the transactions that span districts."""

    async def receive(self, msg: OfficeMessage, ctx: ReplicatedContext[OfficeMessage]) -> None:
        match msg:
            case Delivery(carrier, at):
                delivered = []
                for district in DISTRICTS:
                    for number, key in ctx.index("order", Order.undelivered).where(district).page(1):
                        await ctx.ref(f"order/{key}", Order).ask(Deliver(carrier, at))
                        delivered.append((district, number))
                ctx.reply(delivered)
            case Import(rows):
                for address, row in rows.items():
                    await ctx.ref(address).ask(row)
            case AuditCustomers(keys):
                customers = [ctx.ref(f"customer/{key}", Customer) for key in keys]
                ctx.reply([await customer.ask(AuditCustomer()) for customer in customers], to=msg)
            case AuditOrders(keys):
                orders = [ctx.ref(f"order/{key}", Order) for key in keys]
                ctx.reply([await order.ask(AuditOrder()) for order in orders], to=msg)


ACTOR_TYPES: Final[dict[str, type[ReplicatedActor[Any]]]] = {
    "catalog": Catalog,
    "warehouse": Warehouse,
    "district": District,
    "customer": Customer,
    "order": Order,
    "office": Office,
}


class ActorDatabase:
    """The workload's `Database` on a cluster that hosts `ACTOR_TYPES`. All callers share one client."""

    def __init__(self, client: ClusterHandle) -> None:
        self._client = client
        self._warehouse = client.ref("warehouse", Warehouse)
        self._office = client.ref("office", Office)
        self._districts = {number: client.ref(f"district/{number}", District) for number in DISTRICTS}

    async def load(self, rows: Population) -> None:
        actors: dict[str, CustomerData | OrderData] = {}
        for (district, number), customer in rows.customers.items():
            actors[f"customer/{district}-{number}"] = customer
        for (district, number), order in rows.orders.items():
            actors[f"order/{district}-{number}"] = order

        calls: list[tuple[str, object]] = []
        calls.append(("warehouse", OpenWarehouse(rows.warehouse, len(DISTRICTS) * rows.district_ytd)))
        for district, site in rows.districts.items():
            calls.append((f"district/{district}", OpenDistrict(site, rows.district_ytd, rows.next_order)))
        calls += [("catalog", AddItems(dict(batch))) for batch in batched(rows.items.items(), ROWS_PER_CALL)]
        calls += [("warehouse", AddStock(dict(batch))) for batch in batched(rows.stock.items(), ROWS_PER_CALL)]
        calls += [("office", Import(dict(batch))) for batch in batched(actors.items(), ACTORS_PER_CALL)]
        remaining = iter(calls)

        async def send() -> None:
            for address, message in remaining:
                await self._client.ref(address).ask(message, timeout=TIMEOUT_SECONDS)

        # With two calls in flight, the leader runs one batch while the other commits.
        await asyncio.gather(send(), send())

    async def run(self, transaction: Transaction) -> Reply:
        if isinstance(transaction, Delivery):
            delivered: list[Key] = await self._office.ask(transaction, timeout=TIMEOUT_SECONDS)
            return delivered
        district = self._districts[transaction.district]
        if isinstance(transaction, OrderStatus | StockLevel):
            return await district.ask(Read(transaction), timeout=TIMEOUT_SECONDS)
        try:
            return await district.ask(Write(transaction), timeout=TIMEOUT_SECONDS)
        except UnknownItemError:
            return None

    async def read_state(self) -> State:
        ytd, page = await self._warehouse.ask(AuditWarehouse(1), timeout=TIMEOUT_SECONDS)
        state = State(ytd, districts={}, customers={}, orders={}, stock={})
        while page:
            state.stock.update(page)
            _, page = await self._warehouse.ask(AuditWarehouse(max(page) + 1), timeout=TIMEOUT_SECONDS)
        for number, district in self._districts.items():
            state.districts[number] = await district.ask(AuditDistrict(), timeout=TIMEOUT_SECONDS)
        for keys in await self._key_batches("customer"):
            customers = await self._office.ask(AuditCustomers(keys), timeout=TIMEOUT_SECONDS)
            state.customers.update(zip(map(parse_key, keys), customers, strict=True))
        for keys in await self._key_batches("order"):
            orders = await self._office.ask(AuditOrders(keys), timeout=TIMEOUT_SECONDS)
            state.orders.update(zip(map(parse_key, keys), orders, strict=True))
        return state

    async def _key_batches(self, actor_type: str) -> list[tuple[str, ...]]:
        keys = [key async for key in self._client.keys(actor_type, timeout=TIMEOUT_SECONDS)]
        return list(batched(keys, ACTORS_PER_CALL))
