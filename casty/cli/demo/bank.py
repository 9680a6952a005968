"""The actors of the demonstration: replicated accounts that pay each other, and an auditor on each node."""

from __future__ import annotations

from dataclasses import dataclass

from casty import (
    Actor,
    Context,
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
)

ACCOUNTS = [f"account/{number}" for number in range(50)]
OPENING_BALANCE = 1000
DELAY_SECONDS = 1.0
"""The money of a transfer is in no account for so long. A lost timer or message would change the total."""

type Statement = tuple[int, dict[int, int]]
"""The balance of an account, and how often each transfer to it has arrived."""


@dataclass(frozen=True)
class Transfer(Request[None]):
    number: int
    to: str
    amount: int


@dataclass(frozen=True)
class Due:
    transfer: Transfer


@dataclass(frozen=True)
class Deposit:
    transfer: Transfer


@dataclass(frozen=True)
class GetStatement(Query[Statement]):
    pass


type Message = Transfer | Due | Deposit | GetStatement


class Account(ReplicatedActor[Message]):
    """Pays at once, and sends the money when a timer fires. It has no code for failures."""

    def __init__(self) -> None:
        self.balance = OPENING_BALANCE
        self.arrivals = Table[int, int]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Transfer():
                self.balance -= msg.amount
                ctx.send_after(DELAY_SECONDS, Due(msg))
            case Due(transfer):
                await ctx.ref(transfer.to, Account).send(Deposit(transfer))
            case Deposit(transfer):
                self.balance += transfer.amount
                self.arrivals[transfer.number] = self.arrivals.get(transfer.number, 0) + 1
            case GetStatement():
                ctx.reply((self.balance, dict(self.arrivals)), to=msg)


@dataclass(frozen=True)
class Audit(Request[list[Statement]]):
    """Replies with the statements of all accounts, as the auditor's own node stores them."""


@dataclass(frozen=True)
class Compact(Request[bool]):
    """The auditor's node takes a snapshot."""


class Auditor(Actor[Audit | Compact]):
    def __init__(self, node: DistributedActorSystem) -> None:
        self._node = node

    async def receive(self, msg: Audit | Compact, ctx: Context[Audit | Compact]) -> None:
        if isinstance(msg, Compact):
            ctx.reply(await self._node.create_snapshot())
        else:
            ctx.reply([await self._node.ref(name, Account).ask(GetStatement()) for name in ACCOUNTS])


async def setup(system: DistributedActorSystem) -> None:
    """The application that each node of the demonstration runs."""
    system.replicate("account", Account)
    await system.spawn(Auditor, name="auditor", node=system)
