"""Actors that use the features added in 0.5, such as indexes, to test that old releases' data stays readable.

The saved data (the fixtures) refers to this module, its classes, their fields and their indexes by name, so do
not rename them.
"""

from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from typing import Any
from uuid import UUID

import casty
from casty.types import Lease

VALUES: tuple[Any, ...] = (
    None,
    b"",
    b"\0\xff",
    date(2020, 2, 29),
    -300,
    0,
    True,
    2**70,
    datetime(2020, 2, 29, 1, 2, 3, 4),
    datetime(2020, 2, 29, 1, 2, 3, 4, timezone(timedelta(hours=-3))),
    "",
    "té\0",
    UUID(int=2**100 + 7),
)
"""Values of every type that an index can hold, in the order of the index."""

LONG_KEY = "x" + "é" * 200
"""A job key so long that it is stored as a digest and a prefix, which ends in the middle of a character."""


@dataclass(frozen=True)
class Describe:
    """A message that replaces a product's name, barcode and values."""

    name: str
    barcode: int
    values: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Find(casty.Query[list[Any]]):
    """A query for up to 100 entries of the product index `index` that begin with the values in `prefix`."""

    index: str
    prefix: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Publish(casty.Job[None]):
    """A job that also serves as a message: a `Product` that receives it enqueues it.

    Only one job runs at a time for each `key`.
    """

    label: str
    key: str
    timeout = 100.0
    concurrency_per_key = 1


type Message = Describe | Find | Publish


class Product(casty.ReplicatedActor[Message]):
    """An actor with one ordinary and two unique indexes."""

    def __init__(self) -> None:
        self.name = ""
        self.barcode = 0
        self.values: tuple[Any, ...] = ()

    @casty.index
    def by_value(self) -> list[tuple[Any, str]]:
        return [(value, self.name) for value in self.values]

    @casty.unique_index
    def by_name(self) -> list[tuple[str]]:
        return [(self.name,)]

    @casty.unique_index
    def by_barcode(self) -> list[tuple[int]]:
        return [(self.barcode,)]

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        match msg:
            case Describe():
                self.name = msg.name
                self.barcode = msg.barcode
                self.values = msg.values
            case Find():
                entries: Any = ctx.index("product", getattr(Product, msg.index))
                for value in msg.prefix:
                    entries = entries.where(value)
                ctx.reply(entries.page(100))
            case Publish():
                ctx.enqueue(msg, key=msg.key)


class SharedBarcodeProduct(Product):
    """A version of `Product` without the unique index `by_barcode`, so products can share a barcode."""

    by_barcode: Any = None


class Till(casty.Actor[str]):
    """A distributed actor that answers every message with its fencing token."""

    def __init__(self, key: str, lease: Lease) -> None:
        self.lease = lease

    async def receive(self, msg: str, ctx: casty.Context[str]) -> None:
        ctx.reply(self.lease.token)


def setup(system: casty.DistributedActorSystem, product: type[Product] = Product) -> None:
    """Declare the replicated actors of this module, optionally with another version of `Product`."""
    system.replicate("product", product)
