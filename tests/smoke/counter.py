"""A small application of durable counters, which the smoke tests run in embedded mode."""

import asyncio
from dataclasses import dataclass
from typing import Final

import casty

PADDING: Final = "é→\r\n\x1a" * 4000
"""32 kB that a file in text mode would corrupt on Windows, where it converts newlines and ends at Ctrl-Z."""
MAX_WRITES: Final = 5000
"""`count` stops after this many writes, in case the test that should kill it has died."""


@dataclass(frozen=True)
class Add(casty.Request[int]):
    amount: int


@dataclass(frozen=True)
class LoopForever(casty.Request[None]):
    pass


class Counter(casty.ReplicatedActor[Add | LoopForever]):
    def __init__(self) -> None:
        self.total = 0
        self.padding = PADDING

    async def receive(self, msg: Add | LoopForever, ctx: casty.ReplicatedContext[Add | LoopForever]) -> None:
        assert self.padding == PADDING
        match msg:
            case Add(amount):
                self.total += amount
                ctx.reply(self.total, to=msg)
            case LoopForever():
                while True:
                    pass


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("counter", Counter)


async def add(system: casty.DistributedActorSystem | casty.Client, amount: int, *, key: int = 0) -> int:
    """Add to a counter, and return its new total."""
    # Windows forbids colons in file names, so this key fails if it ever becomes part of one.
    return await system.ref(f"counter/c:{key}", Counter).ask(Add(amount), timeout=120)


def count() -> None:
    """Keep incrementing a counter in the directory `data`, and print each acknowledged total."""

    async def main() -> None:
        # With frequent snapshots, a kill often interrupts one, or the compaction that follows it.
        async with casty.embedded("data", setup, snapshot_every=10, kept_entries=0) as system:
            for _ in range(MAX_WRITES):
                print("total", await add(system, 1), flush=True)

    asyncio.run(main())
