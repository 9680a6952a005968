"""The load of the demonstration: transfers between accounts."""

from __future__ import annotations

import asyncio
import itertools
import random

from casty.cli.demo.bank import ACCOUNTS, Account, Transfer
from casty.cluster.system import DistributedActorSystem

LANES = 8
"""Number of simultaneous transfers."""


class Load:
    """Asks for numbered transfers. It never repeats one, and does not know which node leads."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.acknowledged: set[int] = set()
        self._system = system
        self._numbers = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True

    def start(self) -> None:
        accounts = [self._system.ref(name, Account) for name in ACCOUNTS]

        async def lane() -> None:
            while self._running:
                transfer = Transfer(next(self._numbers), random.choice(ACCOUNTS), random.randint(1, 9))
                await random.choice(accounts).ask(transfer, timeout=60.0)
                self.acknowledged.add(transfer.number)

        self._tasks = [asyncio.create_task(lane()) for _ in range(LANES)]

    async def stop(self) -> None:
        """Waits for the running transfers, and stops. Raises the error of a transfer that has failed."""
        self._running = False
        await asyncio.gather(*self._tasks)

    def cancel(self) -> None:
        """Ends the running transfers at once. Has no effect after `stop`."""
        for task in self._tasks:
            task.cancel()
