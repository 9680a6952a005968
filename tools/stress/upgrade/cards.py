"""Actors with which the `upgrade` stress test builds a unique index over data from the old Casty version."""

from typing import Final

from casty import (
    Client,
    DistributedActorSystem,
    DuplicateError,
    ReplicatedActor,
    ReplicatedContext,
    unique_index,
)

CARDS: Final = 50
"""The number of cards, which is more than one step of an index build handles."""


class Card(ReplicatedActor[int]):
    """A replicated actor for a bank card, which stores each message as the card's number."""

    def __init__(self) -> None:
        self.number = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.number = msg


class UniqueCard(Card):
    """A card with a unique index, which Casty must build from the records that the old version wrote."""

    @unique_index
    def by_number(self) -> list[tuple[int]]:
        return [(self.number,)]


async def is_taken(connection: DistributedActorSystem | Client, number: int) -> bool:
    """Return whether the unique index rejects a new card with this number."""
    try:
        await connection.ref("card/duplicate", UniqueCard).ask(number)
    except DuplicateError:
        return True
    return False
