"""`Books` compares what the customers and the providers have recorded with what the shop says. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import astuple, dataclass, field
from typing import Literal

from shop import PRICES, Checkout, Product, Summary


@dataclass
class Payment:
    order: str
    cents: int
    is_refunded: bool = False


@dataclass
class Parcel:
    order: str
    items: dict[Product, int]
    state: Literal["on its way", "delivered", "recalled"] = "on its way"


@dataclass
class Inventory:
    """What the shop says."""

    orders: dict[str, Summary]
    amounts: dict[str, int]
    """By the name of each stock and wallet."""
    copy: dict[str, tuple[object, ...]]
    """The rows in SQLite."""


@dataclass
class Books:
    """What has happened outside the cluster."""

    carts: dict[str, Checkout] = field(default_factory=dict[str, Checkout])
    """Of the orders that were accepted."""
    supplied: Counter[str] = field(default_factory=Counter[str])
    """All that each stock and wallet has got from outside, with its opening amount."""
    payments: dict[str, Payment] = field(default_factory=dict[str, Payment])
    parcels: dict[str, Parcel] = field(default_factory=dict[str, Parcel])
    """Both by their idempotency keys."""

    def differences(self, inventory: Inventory) -> Iterator[str]:
        """What is wrong, after all orders have ended."""
        charges, parcels = defaultdict[str, list[int]](list), defaultdict[str, list[object]](list)
        for payment in self.payments.values():
            charges[payment.order] += [] if payment.is_refunded else [payment.cents]
        for parcel in self.parcels.values():
            parcels[parcel.order] += [] if parcel.state == "recalled" else [(parcel.state, parcel.items)]
        expected = self.supplied.copy()
        for key in sorted({*self.carts, *charges, *parcels}):
            status = inventory.orders[key].status if key in self.carts else "refused"
            sold = [self.carts[key]] if status == "delivered" else []
            if status not in ("delivered", "cancelled", "refused"):
                yield f"order {key} is still {status}"
            if len(charges[key]) != len(sold):
                yield f"order {key} is {status}, and has the charges {charges[key]}"
            if parcels[key] != [("delivered", cart.items) for cart in sold]:
                yield f"order {key} is {status}, and has the parcels {parcels[key]}"
            for cart in sold:
                total = sum(PRICES[product] * count for product, count in cart.items.items())
                expected[f"wallet/{cart.customer}"] -= total - sum(charges[key])
                expected.subtract({f"stock/{product}": count for product, count in cart.items.items()})
        for name, amount in inventory.amounts.items():
            if amount != expected[name] or amount < 0:
                yield f"{name} has {amount}; expected {expected[name]}, and at least 0"
        rows = {key: astuple(summary) for key, summary in inventory.orders.items()}
        for key in sorted({*rows, *inventory.copy}):
            if inventory.copy.get(key) != rows.get(key):
                yield f"the copy of order {key} is {inventory.copy.get(key)}; expected {rows.get(key)}"
