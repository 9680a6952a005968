"""Check one system's data for consistency, and compare the replies of different systems."""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

from bench.tpcc.model import (
    INITIAL_PAYMENT,
    Delivery,
    Key,
    NewOrder,
    Payment,
    Receipt,
    Reply,
    State,
    Transaction,
)


class CheckFailedError(Exception):
    """A system gave a wrong reply, or its data is inconsistent."""


@dataclass
class Acknowledged:
    """The writes that a system has acknowledged, each of which must have taken effect exactly once."""

    orders: list[tuple[Key, int, int]] = field(default_factory=list)
    """The key, customer and number of lines of each new order."""
    paid: Decimal = Decimal()
    deliveries: list[Key] = field(default_factory=list)

    def record(self, transaction: Transaction, reply: Reply) -> None:
        if isinstance(transaction, NewOrder) and isinstance(reply, Receipt):
            key = (transaction.district, reply.order)
            self.orders.append((key, transaction.customer, len(transaction.wanted)))
        elif isinstance(transaction, Payment):
            self.paid += transaction.amount
        elif isinstance(transaction, Delivery) and isinstance(reply, list):
            self.deliveries += reply


def check_state(state: State, acknowledged: Acknowledged, district_size: int) -> None:
    """Raise CheckFailedError, naming each violated condition, unless an idle system's state is consistent."""
    conditions = [*_consistency_conditions(state), *_write_conditions(state, acknowledged, district_size)]
    if violated := [name for name, holds in conditions if not holds]:
        raise CheckFailedError(f"the data is inconsistent in: {', '.join(violated)}")


def _consistency_conditions(state: State) -> Iterator[tuple[str, bool]]:
    """Yield the name of each consistency condition (clause 3.3.2), and whether it holds.

    Conditions 4 and 6 concern a stored count of lines, which neither schema has. Condition 11 holds only until
    the first delivery. `_write_conditions` counts lines and deliveries instead.
    """
    # Conditions 1, 8 and 9.
    yield "warehouse total", state.warehouse_ytd == sum(row.ytd for row in state.districts.values())
    for district, summary in state.districts.items():
        paid = sum(row.history_total for (owner, _), row in state.customers.items() if owner == district)
        yield f"total of district {district}", summary.ytd == paid

    # Conditions 2, 3 and 5.
    for district, summary in state.districts.items():
        orders = {number: row for (owner, number), row in state.orders.items() if owner == district}
        yield f"order numbers of district {district}", sorted(orders) == list(range(1, summary.next_order))
        without_carrier = sorted(number for number, row in orders.items() if row.carrier is None)
        newest = list(range(summary.next_order - len(without_carrier), summary.next_order))
        yield f"undelivered orders of district {district}", summary.undelivered == without_carrier == newest

    # Condition 7.
    dates_match = (row.delivered_lines == (row.lines if row.carrier else 0) for row in state.orders.values())
    yield "delivery dates", all(dates_match)

    # Conditions 10 and 12.
    charged = defaultdict[Key, Decimal](Decimal)
    for (district, _), order in state.orders.items():
        if order.carrier is not None:
            charged[district, order.customer] += order.amount
    yield "payment histories", all(row.ytd == row.history_total for row in state.customers.values())
    yield "balances", all(row.balance + row.ytd == charged[key] for key, row in state.customers.items())


def _write_conditions(
    state: State, acknowledged: Acknowledged, district_size: int
) -> Iterator[tuple[str, bool]]:
    """Yield the conditions that fail if a write was lost, applied twice, or only partly rolled back."""
    new_orders = {key: row for key, row in state.orders.items() if key[1] > district_size}
    stored = [(key, row.customer, row.lines) for key, row in new_orders.items()]
    yield "acknowledged orders", sorted(stored) == sorted(acknowledged.orders)

    ordered = sum(row.quantity for row in new_orders.values())
    yield "stock", ordered == sum(row.ytd for row in state.stock.values())

    initial_total = INITIAL_PAYMENT * len(state.customers)
    yield "acknowledged payments", state.warehouse_ytd == initial_total + acknowledged.paid

    delivered = sum(row.deliveries for row in state.customers.values())
    yield (
        "acknowledged deliveries",
        delivered == len(acknowledged.deliveries) == len(set(acknowledged.deliveries)),
    )


def digest_of(value: object) -> str:
    """Return a short hash of a reply or of rows, which is the same for equal values in any process."""
    return hashlib.blake2b(json.dumps(value, default=_as_json).encode(), digest_size=6).hexdigest()


def _as_json(value: object) -> object:
    if isinstance(value, Decimal):
        return str(value.normalize())
    if isinstance(value, datetime):
        return value.timestamp()
    return sorted(vars(value).items())


def check_agreement(digests: Mapping[str, Mapping[str, str]], reference: str) -> None:
    """Raise CheckFailedError at the first difference from the system named `reference`.

    `digests` holds each system's digests by subject, such as "reply 7 (Payment)".
    """
    for name, own in digests.items():
        for subject, expected in digests[reference].items():
            if own.get(subject) != expected:
                raise CheckFailedError(f"{name} and {reference} differ in {subject}")
