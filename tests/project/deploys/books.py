"""`Books` compares what the customers and the providers recorded with the shop's own state. Pure."""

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
    """The shop's own view of its orders, stock and wallets."""

    orders: dict[str, Summary]
    amounts: dict[str, int]
    """The amount in each stock and wallet, by actor address."""
    copy: dict[str, tuple[object, ...]]
    """The rows of the shop's SQLite copy, by order key."""


@dataclass
class Books:
    """The orders, payments and parcels that were observed outside the cluster."""

    carts: dict[str, Checkout] = field(default_factory=dict[str, Checkout])
    """The checkout of each accepted order, by order key."""
    supplied: Counter[str] = field(default_factory=Counter[str])
    """The total added to each stock and wallet from outside, including its opening amount."""
    payments: dict[str, Payment] = field(default_factory=dict[str, Payment])
    parcels: dict[str, Parcel] = field(default_factory=dict[str, Parcel])
    """The parcels by idempotency key. `payments` is keyed in the same way."""

    def differences(self, inventory: Inventory) -> Iterator[str]:
        """Describe each mismatch between the books and the shop. Call this after all orders have finished."""
        charges = defaultdict[str, list[int]](list)
        parcels = defaultdict[str, list[object]](list)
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
