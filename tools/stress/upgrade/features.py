"""The upgrade drill's features: two indexes, a workflow, and two types of distributed actor."""

from functools import partial

import casty
from casty import Actor, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.types import Lease
from stress.transfers.accounts import Audit, account_class
from stress.upgrade import parcels
from stress.upgrade.cards import CARDS, UniqueCard


class IndexedAccount(account_class(0)):  # type: ignore[misc] # mypy cannot follow a computed base class
    """An account with an index, which Casty must build and maintain while transfers change the balance."""

    @casty.index
    def by_balance(self) -> list[tuple[int]]:
        return [(self.balance_0,)]


class Inspector(ReplicatedActor[int]):
    """An actor that reads the indexes of accounts and of cards, and the accounts, in one transaction.

    Its message is the number of accounts. It replies with two lists of rows: the entries of the indexes, and
    what they should be.
    """

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        entries = ctx.index("account", IndexedAccount.by_balance).page(msg + 1)
        expected: list[tuple[int, str]] = []
        for number in range(msg):
            balance, _ = await ctx.ref(f"account/{number}").ask(Audit())
            expected.append((balance, str(number)))
        cards = ctx.index("card", UniqueCard.by_number).page(CARDS + 1)
        expected_cards = [(number, str(number)) for number in range(CARDS)]
        ctx.reply([[*entries, *cards], [*sorted(expected), *expected_cards]])


class Room(Actor[None]):
    """A distributed actor that replies with its host's name and the number of visits so far."""

    def __init__(self, system: DistributedActorSystem, key: str, lease: Lease) -> None:
        self._host = system.node_id
        self._visits = 0

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        self._visits += 1
        ctx.reply([self._host, self._visits])


def declare(system: DistributedActorSystem) -> None:
    """Declare the indexed accounts and cards, their inspector, the workflow and the rooms."""
    system.replicate("account", IndexedAccount)
    system.replicate("card", UniqueCard)
    system.replicate("inspector", Inspector)
    parcels.declare(system)
    system.distribute("room", partial(Room, system))


def declare_halls(system: DistributedActorSystem) -> None:
    """Declare `hall`, a second distributed actor type like `room`, which only the non-member node hosts."""
    system.distribute("hall", partial(Room, system))
