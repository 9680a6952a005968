"""An application with customers and their orders. Each write changes several actors in one transaction."""

from __future__ import annotations

from dataclasses import dataclass

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, Request


@dataclass(frozen=True)
class Put(Request[None]):
    cents: int


@dataclass(frozen=True)
class Delete(Request[None]):
    pass


@dataclass(frozen=True)
class Get(Query[int | None]):
    pass


type OrderMessage = Put | Delete | Get


class Order(ReplicatedActor[OrderMessage]):
    def __init__(self) -> None:
        self.cents: int | None = None

    async def receive(self, msg: OrderMessage, ctx: ReplicatedContext[OrderMessage]) -> None:
        match msg:
            case Put(cents):
                self.cents = cents
            case Delete():
                ctx.stop()
            case Get():
                ctx.reply(self.cents)


@dataclass(frozen=True)
class PlaceOrder(Request[float]):
    """A request to create an order. The reply is the time of its transaction."""

    number: int
    cents: int


@dataclass(frozen=True)
class DeleteOrders(Request[float]):
    """A request to delete all of a customer's orders. The reply is the time of its transaction."""


@dataclass(frozen=True)
class Inspect(Query[tuple[int, dict[int, int]]]):
    """A query for a customer's number of writes, and the price of each order numbered below `limit`."""

    limit: int


type CustomerMessage = PlaceOrder | DeleteOrders | Inspect


class Customer(ReplicatedActor[CustomerMessage]):
    def __init__(self) -> None:
        self.writes = 0
        self.orders: list[int] = []

    async def receive(self, msg: CustomerMessage, ctx: ReplicatedContext[CustomerMessage]) -> None:
        match msg:
            case PlaceOrder(number, cents):
                await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(Put(cents))
                self.orders.append(number)
                self.writes += 1
                ctx.reply(ctx.time)
            case DeleteOrders():
                for number in self.orders:
                    await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(Delete())
                self.orders = []
                self.writes += 1
                ctx.reply(ctx.time)
            case Inspect(limit):
                prices: dict[int, int] = {}
                for number in range(limit):
                    price = await ctx.ref(f"order/{ctx.key}-{number}", Order).ask(Get())
                    if price is not None:
                        prices[number] = price
                ctx.reply((self.writes, prices))


def declare(system: DistributedActorSystem) -> None:
    system.replicate("customer", Customer)
    system.replicate("order", Order)
