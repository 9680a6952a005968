"""Generate the initial rows and the transactions, which are the same for every system."""

from collections.abc import Iterator
from datetime import timedelta
from decimal import Decimal
from random import Random
from typing import Final

from bench.tpcc.model import (
    BAD_CREDIT,
    DISTRICTS,
    INITIAL_PAYMENT,
    START,
    CustomerData,
    Delivery,
    History,
    Item,
    Line,
    NewOrder,
    OrderData,
    OrderStatus,
    Payment,
    Person,
    Population,
    Site,
    Stock,
    StockLevel,
    Transaction,
)

SCALE_MIN: Final = 0.01
"""The smallest fraction of a warehouse. `StockLevel` needs 20 orders in each district."""
SYLLABLES: Final = ("BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING")


def last_name(number: int) -> str:
    """Return the last name for a number from 0 to 999 (clause 4.3.2.3)."""
    return "".join(SYLLABLES[int(digit)] for digit in f"{number:03}")


class Generator:
    """A seeded source of rows and transactions. A `scale` of 1 is a full warehouse."""

    def __init__(self, scale: float) -> None:
        self.item_count = round(100_000 * scale)
        self.district_size = round(3000 * scale)
        """The number of customers in each district, and also its initial number of orders."""
        self._name_count = self.district_size // 3
        self._random = Random(1)
        self._now = START

    def population(self) -> Population:
        """Generate the rows that a database holds before the first transaction (TPC-C clause 4.3.3)."""
        items = range(1, self.item_count + 1)
        numbers = range(1, self.district_size + 1)
        rows = Population(
            warehouse=self._site(),
            districts={district: self._site() for district in DISTRICTS},
            district_ytd=INITIAL_PAYMENT * self.district_size,
            next_order=self.district_size + 1,
            items={item: self._item() for item in items},
            stock={item: self._stock() for item in items},
            customers={},
            orders={},
        )
        for district in DISTRICTS:
            for number, buyer in enumerate(self._random.sample(numbers, len(numbers)), 1):
                rows.customers[district, number] = self._customer(number)
                is_delivered = 10 * number <= 7 * self.district_size
                rows.orders[district, number] = self._order(buyer, is_delivered)
        return rows

    def transactions(self) -> Iterator[Transaction]:
        """Yield shuffled decks of 100 transactions in the standard mix, without end (clause 5.2.3)."""
        while True:
            deck = [
                *[self._new_order] * 45,
                *[self._payment] * 43,
                *[self._order_status] * 4,
                *[self._delivery] * 4,
                *[self._stock_level] * 4,
            ]
            self._random.shuffle(deck)
            for generate in deck:
                self._now += timedelta(seconds=1)
                yield generate()

    def _new_order(self) -> Transaction:
        wanted = [
            (self._skewed(8191, 1, self.item_count), self._random.randint(1, 10))
            for _ in range(self._random.randint(5, 15))
        ]
        if self._random.random() < 0.01:
            wanted[-1] = (self.item_count + 1, 1)  # an unknown item forces a rollback
        return NewOrder(self._district(), self._customer_number(), wanted, self._now)

    def _payment(self) -> Transaction:
        return Payment(self._district(), self._name_or_number(), self._decimal(100, 500_000), self._now)

    def _order_status(self) -> Transaction:
        return OrderStatus(self._district(), self._name_or_number())

    def _delivery(self) -> Transaction:
        return Delivery(self._random.randint(1, 10), self._now)

    def _stock_level(self) -> Transaction:
        return StockLevel(self._district(), self._random.randint(10, 20))

    def _district(self) -> int:
        return self._random.choice(DISTRICTS)

    def _customer_number(self) -> int:
        return self._skewed(1023, 1, self.district_size)

    def _name_or_number(self) -> str | int:
        if self._random.random() < 0.6:
            return last_name(self._skewed(255, 0, self._name_count - 1))
        return self._customer_number()

    def _site(self) -> Site:
        return Site(name=self._text(6, 10), address=self._text(41, 71), tax=self._decimal(0, 2000, places=4))

    def _item(self) -> Item:
        image = self._random.randint(1, 10_000)
        return Item(image, name=self._text(14, 24), price=self._decimal(100, 10_000), data=self._description())

    def _stock(self) -> Stock:
        notes = tuple(self._note() for _ in DISTRICTS)
        return Stock(self._random.randint(10, 100), ytd=0, orders=0, notes=notes, data=self._description())

    def _customer(self, number: int) -> CustomerData:
        if number <= self._name_count:  # every name occurs at least once
            name = number - 1
        else:
            name = self._skewed(255, 0, self._name_count - 1, shift=50)
        person = Person(
            first=self._text(8, 16),
            last=last_name(name),
            address=self._text(41, 71),
            phone=self._text(16, 16),
            since=START,
            credit=BAD_CREDIT if self._random.random() < 0.1 else "GC",
            credit_limit=Decimal("50000.00"),
            discount=self._decimal(0, 5000, places=4),
        )
        return CustomerData(person, self._text(300, 500), History(START, INITIAL_PAYMENT, self._text(12, 24)))

    def _order(self, customer: int, is_delivered: bool) -> OrderData:
        lines = tuple(
            Line(
                item=self._random.randint(1, self.item_count),
                quantity=5,
                amount=Decimal("0.00") if is_delivered else self._decimal(1, 999_999),
                note=self._note(),
                delivered=START if is_delivered else None,
            )
            for _ in range(self._random.randint(5, 15))
        )
        carrier = self._random.randint(1, 10) if is_delivered else None
        return OrderData(customer, START, carrier, lines)

    def _skewed(self, mask: int, low: int, high: int, shift: int = 123) -> int:
        """Return a non-uniform random number from `low` to `high` (NURand, clause 2.1.6)."""
        bits = self._random.randint(0, mask) | self._random.randint(low, high)
        return (bits + shift) % (high - low + 1) + low

    def _text(self, shortest: int, longest: int) -> str:
        length = self._random.randint(shortest, longest)
        return self._random.randbytes(length).hex()[:length]

    def _note(self) -> str:
        return self._random.randbytes(12).hex()

    def _description(self) -> str:
        if self._random.random() < 0.1:
            return self._text(18, 42) + "ORIGINAL"
        return self._text(26, 50)

    def _decimal(self, low: int, high: int, places: int = 2) -> Decimal:
        return Decimal(self._random.randint(low, high)).scaleb(-places)
