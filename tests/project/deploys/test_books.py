"""Tests of the audit of the shop's books."""

from collections import Counter
from collections.abc import Callable
from dataclasses import astuple, replace

import pytest

from shop import Checkout, Summary
from tests.project.deploys.books import Books, Inventory, Parcel, Payment

DELIVERED = Summary("ann", "delivered", 1.0, "", "")
CANCELLED = replace(DELIVERED, status="cancelled")


type Mistake = Callable[[Books, Inventory], object]

MISTAKES: dict[str, Mistake] = {
    "1 is delivered, and has the charges []": lambda books, _: books.payments.pop("a"),
    "1 is delivered, and has the charges [800, 800]": lambda books, _: books.payments.update(
        c=Payment("1", 800)
    ),
    "2 is cancelled, and has the charges [9]": lambda books, _: books.payments.update(c=Payment("2", 9)),
    "3 is refused, and has the charges [9]": lambda books, _: books.payments.update(c=Payment("3", 9)),
    "1 is delivered, and has the parcels []": lambda books, _: books.parcels.pop("a"),
    "2 is cancelled, and has the parcels [(": lambda books, _: books.parcels.update(c=Parcel("2", {})),
    "2 is still paying": lambda _, shop: shop.orders.update({"2": replace(CANCELLED, status="paying")}),
    "stock/tea has 10; expected 8": lambda _, shop: shop.amounts.update({"stock/tea": 10}),
    "wallet/ann has 400; expected 399": lambda books, _: books.payments.update(a=Payment("1", 799)),
    "the copy of order 2 is None": lambda _, shop: shop.copy.pop("2"),
    "the copy of order 3 is ()": lambda _, shop: shop.copy.update({"3": ()}),
}


@pytest.mark.parametrize("difference", MISTAKES)
def test_the_audit_finds_each_mistake(difference: str) -> None:
    books = Books(
        carts=dict.fromkeys("12", Checkout("ann", {"tea": 2}, "visa", "Rome")),
        supplied=Counter({"stock/tea": 10, "wallet/ann": 500}),
        payments={"a": Payment("1", 800), "b": Payment("2", 500, is_refunded=True)},
        parcels={"a": Parcel("1", {"tea": 2}, "delivered"), "b": Parcel("2", {"tea": 2}, "recalled")},
    )
    inventory = Inventory(
        orders={"1": DELIVERED, "2": CANCELLED},
        amounts={"stock/tea": 8, "wallet/ann": 400},
        copy={"1": astuple(DELIVERED), "2": astuple(CANCELLED)},
    )
    assert not list(books.differences(inventory))
    MISTAKES[difference](books, inventory)
    assert difference in next(books.differences(inventory))
