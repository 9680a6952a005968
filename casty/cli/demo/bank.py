"""The actors used by `casty demo`: replicated accounts that pay each other, and an auditor on each node."""

from dataclasses import dataclass

from casty import (
    Actor,
    Context,
    DistributedActorSystem,
    Done,
    Internal,
    Job,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
)

ACCOUNTS = [f"account/{number}" for number in range(50)]
OPENING_BALANCE = 1000

type Statement = tuple[int, dict[int, int]]
"""An account's balance, and the number of receipt confirmations it received for each transfer."""


@dataclass(frozen=True)
class Transfer(Request[None]):
    number: int
    to: str
    amount: int


@dataclass(frozen=True)
class Deposit(Internal):
    amount: int


@dataclass(frozen=True)
class SendReceipt(Job[None]):
    number: int
    retry_delay = 0.2


@dataclass(frozen=True)
class GetStatement(Query[Statement]):
    pass


@dataclass(frozen=True)
class GetTotals(Query[tuple[int, int]]):
    """Query the number of coins and the number of unsent receipts."""


type Message = Transfer | Deposit | Done[SendReceipt] | GetStatement | GetTotals


class Account(ReplicatedActor[Message]):
    """A bank account that transfers coins transactionally and sends receipts through jobs."""

    def __init__(self) -> None:
        self.balance = OPENING_BALANCE
        self.open_receipts = 0
        self.receipts = Table[int, int]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Transfer(number, to, amount):
                self.balance -= amount
                await ctx.ref(to, Account).ask(Deposit(amount))
                ctx.enqueue(SendReceipt(number))
                self.open_receipts += 1
            case Deposit(amount):
                self.balance += amount
            case Done(job):
                self.open_receipts -= 1
                self.receipts[job.number] = self.receipts.get(job.number, 0) + 1
            case GetStatement():
                ctx.reply((self.balance, dict(self.receipts)), to=msg)
            case GetTotals():
                ctx.reply((self.balance, self.open_receipts), to=msg)


class Bank(ReplicatedActor[GetTotals]):
    """An actor that reads a consistent total across all accounts."""

    async def receive(self, msg: GetTotals, ctx: ReplicatedContext[GetTotals]) -> None:
        totals = [await ctx.ref(name, Account).ask(msg) for name in ACCOUNTS]
        ctx.reply((sum(coins for coins, _ in totals), sum(receipts for _, receipts in totals)), to=msg)


@dataclass(frozen=True)
class Audit(Request[list[Statement]]):
    """Request all account statements as stored on the auditor's own node."""


@dataclass(frozen=True)
class Compact(Request[bool]):
    """Ask the auditor's node to take a snapshot."""


class Auditor(Actor[Audit | Compact]):
    def __init__(self, node: DistributedActorSystem) -> None:
        self._node = node

    async def receive(self, msg: Audit | Compact, ctx: Context[Audit | Compact]) -> None:
        if isinstance(msg, Compact):
            ctx.reply(await self._node.create_snapshot())
        else:
            ctx.reply([await self._node.ref(name, Account).ask(GetStatement()) for name in ACCOUNTS])


async def setup(system: DistributedActorSystem) -> None:
    """Register the demo's actors on a node."""
    system.replicate("account", Account)
    system.replicate("bank", Bank)
    await system.spawn(Auditor, name="auditor", node=system)
