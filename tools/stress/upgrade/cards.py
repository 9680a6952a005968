"""Actors that only the old version writes, so that the new version must index them through an index build."""

from __future__ import annotations

from typing import Final

from casty import ReplicatedActor, ReplicatedContext

CARDS: Final = 50
"""The number of cards, which is more than one step of an index build handles."""


class Card(ReplicatedActor[int]):
    """A bank card. Its message is the card's number."""

    def __init__(self) -> None:
        self.number = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.number = msg
