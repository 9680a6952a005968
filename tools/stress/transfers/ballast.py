"""Data that makes the store ten times as large as its memory limit, and is checked whenever it is rewritten."""

import asyncio
from dataclasses import dataclass
from hashlib import shake_128
from itertools import batched
from random import Random
from typing import Final

from casty import Client, ReplicatedActor, ReplicatedContext, Request, StoreFullError, Table
from stress.nodes import EXPECTED, CheckError, polls

DATA_PER_LIMIT: Final = 10
ROWS: Final = 32
ROW_BYTES: Final = 2048
FILLS_IN_FLIGHT: Final = 8

REWRITE_SECONDS: Final = 8.0
"""How long the client takes to rewrite as many bytes as the memory limit, which forces about two snapshots."""


@dataclass(frozen=True)
class Rewrite(Request[int]):
    """Check a crate's rows, replace them with those of `generation`, and reply with the previous generation."""

    generation: int


class Crate(ReplicatedActor[Rewrite]):
    """An actor whose table rows are derived from its key and generation. Generation 0 has no rows."""

    def __init__(self) -> None:
        self.generation = 0
        self.rows = Table[int, bytes]()

    async def receive(self, msg: Rewrite, ctx: ReplicatedContext[Rewrite]) -> None:
        if dict(self.rows) != _rows_of(ctx.key, self.generation):
            raise CheckError(f"crate {ctx.key} does not have the rows of its generation, {self.generation}")
        ctx.reply(self.generation)
        self.generation = max(self.generation, msg.generation)  # a message that timed out may arrive late
        self.rows.update(_rows_of(ctx.key, self.generation))


def _rows_of(key: str, generation: int) -> dict[int, bytes]:
    if not generation:
        return {}
    return {row: shake_128(f"{key} {generation} {row}".encode()).digest(ROW_BYTES) for row in range(ROWS)}


class Ballast:
    """A client that fills and rewrites `Crate` actors, on members whose `max_store_size` is `limit` bytes."""

    def __init__(self, client: Client, limit: int) -> None:
        self._client = client
        self._generations = [0] * (DATA_PER_LIMIT * limit // (ROWS * ROW_BYTES))
        self._pause = REWRITE_SECONDS * ROWS * ROW_BYTES / limit

    async def fill(self) -> None:
        """Write every crate once, as fast as the cluster allows."""
        for numbers in batched(range(len(self._generations)), FILLS_IN_FLIGHT):
            await asyncio.gather(*map(self._rewrite, numbers))

    async def churn(self, seed: int) -> None:
        """Rewrite random crates until canceled."""
        rng = Random(f"ballast {seed}")
        while True:
            await self._rewrite(rng.randrange(len(self._generations)))
            await asyncio.sleep(self._pause)

    async def _rewrite(self, number: int) -> None:
        acknowledged = self._generations[number]
        crate = self._client.ref(f"crate/{number}", Crate)
        async for _ in polls(lambda: f"crate {number} cannot be written"):
            try:
                found = await crate.ask(Rewrite(acknowledged + 1))
            except StoreFullError as error:
                raise CheckError(f"a member with a disk should delay writes, but: {error}") from error
            except EXPECTED:
                continue
            if found < acknowledged:
                raise CheckError(f"crate {number} has generation {found}, but {acknowledged} was acknowledged")
            self._generations[number] += 1
            return
