"""The rows, transactions and replies of the workload, which all systems share."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Final

DISTRICTS: Final = range(1, 11)
START: Final = datetime(2026, 1, 1, tzinfo=UTC)
BAD_CREDIT: Final = "BC"
INITIAL_PAYMENT: Final = Decimal("10.00")
"""The amount that each customer has paid before the first transaction."""

type Key = tuple[int, int]
"""A district's number, and the number of a customer or an order within that district."""

# Rows (clause 1.3)


@dataclass(frozen=True)
class Site:
    """The fixed part of the warehouse or of a district."""

    name: str
    address: str
    tax: Decimal


@dataclass(frozen=True)
class Item:
    """An entry in the catalog."""

    image: int
    name: str
    price: Decimal
    data: str


@dataclass(frozen=True)
class Stock:
    """The warehouse's stock of one item. As everywhere in TPC-C, `ytd` is the year-to-date total."""

    quantity: int
    ytd: int
    orders: int
    notes: tuple[str, ...]  # one for each district
    data: str


@dataclass(frozen=True)
class Person:
    """The fixed part of a customer."""

    first: str
    last: str
    address: str
    phone: str
    since: datetime
    credit: str
    credit_limit: Decimal
    discount: Decimal


@dataclass(frozen=True)
class History:
    """The record of one payment."""

    at: datetime
    amount: Decimal
    data: str


@dataclass(frozen=True)
class CustomerData:
    """A new customer, with their initial payment."""

    person: Person
    data: str
    payment: History


@dataclass(frozen=True)
class Line:
    """One line of an order."""

    item: int
    quantity: int
    amount: Decimal
    note: str
    delivered: datetime | None


@dataclass(frozen=True)
class OrderData:
    """An order. It has no carrier until it is delivered."""

    customer: int
    entered: datetime
    carrier: int | None
    lines: tuple[Line, ...]


@dataclass(frozen=True)
class Population:
    """The rows that a database holds before the first transaction (TPC-C clause 4.3.3)."""

    warehouse: Site
    districts: dict[int, Site]
    district_ytd: Decimal
    next_order: int
    items: dict[int, Item]
    stock: dict[int, Stock]
    customers: dict[Key, CustomerData]
    orders: dict[Key, OrderData]


# Transactions and replies


@dataclass(frozen=True)
class NewOrder:
    """Place an order (clause 2.4). The reply is a `Receipt`, or None if an unknown item rolled it back."""

    district: int
    customer: int
    wanted: list[tuple[int, int]]  # item, quantity
    at: datetime


@dataclass(frozen=True)
class Receipt:
    """The reply to `NewOrder`."""

    order: int
    last: str
    credit: str
    total: Decimal
    lines: list[tuple[str, int, str, Decimal]]  # name, remaining stock, brand or generic, amount


@dataclass(frozen=True)
class Payment:
    """Record a customer's payment (clause 2.5)."""

    district: int
    customer: int | str  # a number or a last name
    amount: Decimal
    at: datetime


@dataclass(frozen=True)
class Paid:
    """The reply to `Payment`."""

    warehouse_address: str
    district_address: str
    customer: int
    person: Person
    balance: Decimal
    data: str


@dataclass(frozen=True)
class OrderStatus:
    """Read a customer's latest order (clause 2.6)."""

    district: int
    customer: int | str  # a number or a last name


@dataclass(frozen=True)
class Status:
    """The reply to `OrderStatus`."""

    first: str
    last: str
    balance: Decimal
    number: int
    order: OrderData


@dataclass(frozen=True)
class Delivery:
    """Deliver each district's oldest undelivered order (clause 2.7). The reply lists their keys."""

    carrier: int
    at: datetime


@dataclass(frozen=True)
class StockLevel:
    """Count the items of a district's last 20 orders whose stock is below a threshold (clause 2.8)."""

    district: int
    threshold: int


type Transaction = NewOrder | Payment | OrderStatus | Delivery | StockLevel
type Reply = Receipt | Paid | Status | list[Key] | int | None

# What an audit reads


@dataclass(frozen=True)
class DistrictSummary:
    """The values of a district that transactions change."""

    ytd: Decimal
    next_order: int
    undelivered: list[int]


@dataclass(frozen=True)
class CustomerSummary:
    """The values of a customer that transactions change, and the sum of their payment history."""

    balance: Decimal
    ytd: Decimal
    payments: int
    deliveries: int
    data: str
    history_total: Decimal


@dataclass(frozen=True)
class OrderSummary:
    """An order, with counts and sums over its lines."""

    customer: int
    carrier: int | None
    lines: int
    delivered_lines: int
    amount: Decimal
    quantity: int


@dataclass(frozen=True)
class StockSummary:
    """The values of an item's stock that transactions change."""

    quantity: int
    ytd: int
    orders: int


@dataclass(frozen=True)
class State:
    """A summary of everything that transactions change."""

    warehouse_ytd: Decimal
    districts: dict[int, DistrictSummary]
    customers: dict[Key, CustomerSummary]
    orders: dict[Key, OrderSummary]
    stock: dict[int, StockSummary]


def remaining_stock(quantity: int, taken: int) -> int:
    """Return an item's stock after an order, which restocks it if it runs low (clause 2.4.2.2)."""
    remaining = quantity - taken
    return remaining if remaining >= 10 else remaining + 91


def brand_of(item_data: str, stock_data: str) -> str:
    """Return "B" for a brand item and "G" for a generic one (clause 2.4.2.2)."""
    return "B" if "ORIGINAL" in item_data and "ORIGINAL" in stock_data else "G"
