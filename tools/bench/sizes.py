"""The group `sizes`: the memory and disk space that the records of the example `shop` take."""

import sys
import tempfile
from collections.abc import Callable
from contextlib import aclosing
from typing import Final
from uuid import uuid4

from bench.internals import engine_of
from bench.results import Figure
from bench.systems import ROOT
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, embedded
from casty.base.sorted_map import KEY_BYTES
from casty.replicated.store import keys
from casty.serialization.packing import pack_values

RECORDS: Final = 100

type Items = set[tuple[bytes, bytes]]


class Deletable(ReplicatedActor[bool]):
    """An actor that deletes itself when it receives True."""

    def __init__(self) -> None:
        self.messages = 0

    async def receive(self, msg: bool, ctx: ReplicatedContext[bool]) -> None:
        self.messages += 1
        if msg:
            ctx.stop()


async def measure(show: Callable[[Figure], None]) -> None:
    """Call `show` with the mean sizes of each kind of record, including its index entries."""
    orders, idempotency_keys = await delivered_orders()
    records = {"delivered order": orders, "idempotency key": idempotency_keys, "tombstone": await tombstones()}
    for name, items in records.items():
        memory = sum(len(key) + len(value) + KEY_BYTES for key, value in items)
        disk = sum(len(pack_values([key, value])) for key, value in items)
        show(Figure(f"{name}: in memory", memory / RECORDS, None, "bytes"))
        show(Figure(f"{name}: in a snapshot", disk / RECORDS, None, "bytes"))


async def delivered_orders() -> tuple[Items, Items]:
    """Take orders from checkout to delivery. Return their items, and those of their idempotency keys."""
    sys.path.insert(0, str(ROOT / "casty" / "docs" / "examples"))  # ahead of this directory's shop.py
    import shop  # noqa: PLC0415

    async def charge(*_: object) -> None:
        pass

    async def ship(*_: object) -> str:
        return "shipments-123456"

    with tempfile.TemporaryDirectory() as folder:
        async with embedded(folder, shop.setup) as system:
            system.worker(shop.Charge, charge)
            system.worker(shop.Ship, ship)
            cart = shop.Checkout("customer-12345", {"tea": 2, "pot": 1}, "visa", "1 Long Street, 12345 Town")
            for product, count in cart.items.items():
                await system.ref(f"stock/{product}", shop.Stock).ask(shop.Add(count * RECORDS))
            for _ in range(RECORDS):
                order = system.ref(f"order/{uuid4()}", shop.Order)
                await order.ask(cart, idempotency_key=str(uuid4()))
                async with aclosing(order.observe(shop.Show())) as summaries:
                    async for summary in summaries:
                        if summary.status == "shipped":
                            break
                await order.ask(shop.Delivered())
            orders = items_of(system, keys.actor_key("order/"), keys.CHANGES, keys.INDEX_ENTRIES)
            return orders, items_of(system, keys.IDEMPOTENCY, keys.EXPIRY)


async def tombstones() -> Items:
    """Return what remains of deleted actors whose type has a change feed."""
    with tempfile.TemporaryDirectory() as folder:
        async with embedded(folder, lambda node: node.replicate("order", Deletable, changes=True)) as system:
            for _ in range(RECORDS):
                order = system.ref(f"order/{uuid4()}", Deletable)
                await order.ask(False)
                await order.ask(True)
            return items_of(system, keys.TOMBSTONES, keys.CHANGES, keys.EXPIRY)


def items_of(system: DistributedActorSystem, *prefixes: bytes) -> Items:
    """Return the stored items whose keys start with one of the prefixes."""
    data = engine_of(system).store.data
    return {item for prefix in prefixes for item in data.with_prefix(prefix)}
