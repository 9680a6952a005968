"""Small programs of the kind that a new user writes first, for tests that run them as scripts."""

HELLO = """\
import asyncio
from casty import Actor, ActorSystem, Context


class Greeter(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        print(f"Hello, {msg}!")


async def main() -> None:
    async with ActorSystem() as system:
        greeter = await system.spawn(Greeter)
        await greeter.send("world")


if __name__ == "__main__":
    asyncio.run(main())
"""

BANK = """\
import asyncio
from dataclasses import dataclass
import casty
from casty import ReplicatedActor, ReplicatedContext, Request


@dataclass(frozen=True)
class Deposit(Request[int]):  # the reply is an int
    amount: int


class Account(ReplicatedActor[Deposit]):
    def __init__(self) -> None:
        self.balance = 0

    async def receive(self, msg: Deposit, ctx: ReplicatedContext[Deposit]) -> None:
        self.balance += msg.amount
        ctx.reply(self.balance, to=msg)  # type-checked against Request[int]


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("account", Account)


async def main() -> None:
    async with casty.embedded("data", setup) as system:
        print(await system.ref("account/savings", Account).ask(Deposit(50)))


if __name__ == "__main__":
    asyncio.run(main())
"""

BANK_CLIENT = """\
import casty
from bank import Account, Deposit

seeds = ["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003"]
with casty.connect_blocking(seeds) as client:
    print(client.ref("account/savings", Account).ask(Deposit(50)))
"""

BANK_CLUSTER = ("casty", "dev", "bank:setup")
"""The command that serves `BANK`, once it is saved as `bank.py`."""
