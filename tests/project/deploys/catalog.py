"""A catalog that moves its `dict` of prices to a `Table` in batches, as `upgrade.md` describes."""

from dataclasses import dataclass
from typing import Any

from casty import ActorRef, Query, ReplicatedActor, ReplicatedContext, Request, Table

BATCH_SIZE = 1000


@dataclass(frozen=True)
class MoveBatch(Request[int]):
    """Move one batch, and reply with the number of items left."""


@dataclass(frozen=True)
class SetPrice:
    product: str
    cents: int


@dataclass(frozen=True)
class GetPrice(Query[int | None]):
    product: str


type Message = MoveBatch | SetPrice | GetPrice


class Catalog(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.price_table = Table[str, int]()
        self.unmoved: dict[str, int] = {}

    @staticmethod
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        if "prices" in stored:
            stored["unmoved"] = stored.pop("prices")
        return stored

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case MoveBatch():
                for product in list(self.unmoved)[:BATCH_SIZE]:
                    self.price_table[product] = self.unmoved.pop(product)
                ctx.reply(len(self.unmoved))
            case SetPrice(product, cents):
                self.unmoved.pop(product, None)  # Otherwise a later batch would restore the old price.
                self.price_table[product] = cents
            case GetPrice(product):
                ctx.reply(self.price_table.get(product, self.unmoved.get(product)))


async def move_prices(catalog: ActorRef[Message]) -> None:
    while await catalog.ask(MoveBatch()) > 0:
        pass
