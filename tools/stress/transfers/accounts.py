"""Bank accounts that count each step of a transfer, and the job that charges for a transfer."""

import asyncio
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from casty import (
    Actor,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
)

ACCOUNTS: Final = 1000
OPENING_BALANCE: Final = 100

FAILING_CHARGES: Final = 0.02
"""The fraction of `Charge` attempts that fail on purpose, so that workers must retry."""

type Statement = tuple[int, dict[tuple[str, int], int]]
"""The balance of an account, and how often each step of each transfer has happened there."""


@dataclass(frozen=True)
class Transfer(Request[bool]):
    """A request to move money, enqueue a `Charge` and start a timer of `delay` seconds.

    The reply is False, and nothing happens, if the source's balance is too low.
    """

    number: int
    source: int
    target: int
    amount: int
    delay: float


@dataclass(frozen=True)
class Credit:
    number: int
    amount: int


@dataclass(frozen=True)
class Ring:
    number: int
    due: float


@dataclass(frozen=True)
class Audit(Query[Statement]):
    pass


@dataclass(frozen=True)
class Charge(Job[None]):
    number: int
    timeout = 5.0


type Message = Transfer | Credit | Ring | Done[Charge] | Audit


async def charge(path: Path, job: Charge, ctx: JobContext) -> None:
    """Handle a `Charge` by appending the transfer's number and the job's id to a file. Fail occasionally."""
    if random.random() < FAILING_CHARGES:
        raise ConnectionError("a deliberate failure")
    with path.open("a", encoding="ascii") as file:
        file.write(f"{job.number} {ctx.id}\n")


class Auditor(Actor[None]):
    """An actor that replies with the statements of all accounts, read from its own node's replica."""

    def __init__(self, node: DistributedActorSystem) -> None:
        self._node = node

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        accounts = [self._node.ref(f"account/{number}") for number in range(ACCOUNTS)]
        ctx.reply(await asyncio.gather(*(account.ask(Audit(), timeout=None) for account in accounts)))


def account_class(version: int) -> type[ReplicatedActor[Message]]:
    """Return the account class of an application version. Each version renames the balance attribute."""
    balance = f"balance_{version}"

    class Account(ReplicatedActor[Message]):
        def __init__(self) -> None:
            setattr(self, balance, OPENING_BALANCE)
            self.steps = Table[tuple[str, int], int]()

        @staticmethod
        def migrate(stored: dict[str, Any]) -> dict[str, Any]:
            """Rename the balance of an earlier version.

            An account written by a later version stays unreadable, which forces a leadership transfer.
            """
            earlier = {f"balance_{each}" for each in range(version)}
            return {balance if name in earlier else name: value for name, value in stored.items()}

        async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
            match msg:
                case Transfer(number, _, target, amount, delay):
                    is_covered = amount <= getattr(self, balance)
                    ctx.reply(is_covered)
                    if is_covered:
                        self._book("debit", number, -amount)
                        await ctx.ref(f"account/{target}").send(Credit(number, amount))
                        ctx.enqueue(Charge(number))
                        ctx.send_after(delay, Ring(number, ctx.time + delay))
                case Credit(number, amount):
                    self._book("credit", number, amount)
                case Ring(number, due):
                    # The tolerance allows for floating-point rounding.
                    self._book("timer" if ctx.time >= due - 1e-6 else "early timer", number, 0)
                case Done(job):
                    self._book("receipt", job.number, 0)
                case Audit():
                    ctx.reply((getattr(self, balance), dict(self.steps)))

        def _book(self, step: str, number: int, amount: int) -> None:
            setattr(self, balance, getattr(self, balance) + amount)
            self.steps[step, number] = self.steps.get((step, number), 0) + 1

    return Account
