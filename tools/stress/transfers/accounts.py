"""Accounts that count each step of a transfer, and the job that charges it."""

from __future__ import annotations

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
"""The share of attempts that fail, so that a worker must repeat them."""

type Statement = tuple[int, dict[tuple[str, int], int]]
"""The balance of an account, and how often each step of each transfer has happened there."""


@dataclass(frozen=True)
class Transfer(Request[bool]):
    """Moves money, enqueues a charge, and starts a timer of `delay` seconds. False if the balance is too
    low."""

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
    """Appends the number of the transfer to a file, with the id of the job."""
    if random.random() < FAILING_CHARGES:
        raise ConnectionError("a planned failure")
    with path.open("a", encoding="ascii") as file:
        file.write(f"{job.number} {ctx.id}\n")


class Auditor(Actor[None]):
    """Replies with the statements of all accounts, as its own node stores them."""

    def __init__(self, node: DistributedActorSystem) -> None:
        self._node = node

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        accounts = [self._node.ref(f"account/{number}") for number in range(ACCOUNTS)]
        ctx.reply(await asyncio.gather(*(account.ask(Audit(), timeout=None) for account in accounts)))


def account_class(version: int) -> type[ReplicatedActor[Message]]:
    """The accounts of one version of the program. Each version has another name for the balance."""
    balance = f"balance_{version}"

    class Account(ReplicatedActor[Message]):
        def __init__(self) -> None:
            setattr(self, balance, OPENING_BALANCE)
            self.steps = Table[tuple[str, int], int]()

        @staticmethod
        def migrate(stored: dict[str, Any]) -> dict[str, Any]:
            """Knows only earlier versions. So a leader must hand over if a later one has written an account."""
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
                    self._book("timer" if ctx.time >= due - 1e-6 else "early timer", number, 0)  # for rounding
                case Done(job):
                    self._book("receipt", job.number, 0)
                case Audit():
                    ctx.reply((getattr(self, balance), dict(self.steps)))

        def _book(self, step: str, number: int, amount: int) -> None:
            setattr(self, balance, getattr(self, balance) + amount)
            self.steps[step, number] = self.steps.get((step, number), 0) + 1

    return Account
