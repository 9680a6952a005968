"""An actor that has dates in its message, reply, state, table keys and index."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

from casty import Query, ReplicatedActor, ReplicatedContext, Request, Table, index


@dataclass(frozen=True)
class Deposit(Request[dict[date, Decimal]]):
    """Deposit money. The reply has the total of each day."""

    amount: Decimal
    at: datetime


@dataclass(frozen=True)
class CountUpdated(Query[int]):
    """Count the accounts whose last deposit was at this time."""

    at: datetime


type Message = Deposit | CountUpdated


class Account(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.updated = datetime(1970, 1, 1, tzinfo=UTC)
        self.totals = Table[date, Decimal]()

    @index
    def by_update(self) -> list[tuple[date, datetime]]:
        return [(self.updated.date(), self.updated)]

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        # Under freezegun, these constructors return instances of its subclasses.
        day = date(msg.at.year, msg.at.month, msg.at.day)
        moment = datetime.combine(day, msg.at.timetz())
        match msg:
            case Deposit():
                self.updated = moment
                self.totals[day] = self.totals.get(day, Decimal(0)) + msg.amount
                ctx.reply(dict(self.totals.items()))
            case CountUpdated():
                ctx.reply(len(ctx.index("account", Account.by_update).where(day).where(moment)))
