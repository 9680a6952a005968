"""The load of the demonstration: transfers between accounts, their receipts, and counts of all coins."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter

from casty import DistributedActorSystem, JobContext
from casty.cli.demo.bank import ACCOUNTS, Account, Bank, GetTotals, SendReceipt, Transfer

LANES = 8
"""Number of simultaneous transfers."""

MAIL_SECONDS = 0.3
"""The mail server takes so long, so many jobs run when a leader dies."""

MAIL_FAILURES = 10
"""The mail server fails at one of so many attempts."""

COUNT_SECONDS = 0.2
"""Between two counts of the coins."""

CALL_SECONDS = 60.0
"""Many elections take less."""


class Load:
    """Asks for numbered transfers. It never repeats one, and does not know which node leads."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.acknowledged: set[int] = set()
        self.mailed: dict[str, int] = {}
        """The number of each receipt by the id of its job, as a mail server with idempotency keys has them."""
        self.failed_attempts = 0
        self.sums = Counter[int]()
        """How often each sum of all coins was counted."""
        self.open_receipts = 0
        """At the last count."""
        self._system = system
        self._numbers = itertools.count()
        self._attempts = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True

    def start(self) -> None:
        self._system.worker(SendReceipt, self._send_receipt, concurrency=1000)
        self._tasks = [asyncio.create_task(self._transfer()) for _ in range(LANES)]
        self._tasks.append(asyncio.create_task(self._keep_counting()))

    async def stop(self) -> None:
        """Waits for the running transfers, and stops. Raises the error of a transfer that has failed."""
        self._running = False
        await asyncio.gather(*self._tasks)

    def cancel(self) -> None:
        """Ends the running transfers at once. Has no effect after `stop`."""
        for task in self._tasks:
            task.cancel()

    async def count(self) -> None:
        coins, self.open_receipts = await self._system.ref("bank", Bank).ask(GetTotals(), timeout=CALL_SECONDS)
        self.sums[coins] += 1

    async def _keep_counting(self) -> None:
        while self._running:
            await self.count()
            await asyncio.sleep(COUNT_SECONDS)

    async def _transfer(self) -> None:
        while self._running:
            source, target = random.sample(ACCOUNTS, 2)
            transfer = Transfer(next(self._numbers), target, random.randint(1, 9))
            await self._system.ref(source, Account).ask(transfer, timeout=CALL_SECONDS)
            self.acknowledged.add(transfer.number)

    async def _send_receipt(self, job: SendReceipt, ctx: JobContext) -> None:
        await asyncio.sleep(MAIL_SECONDS)
        if next(self._attempts) % MAIL_FAILURES == 0:
            self.failed_attempts += 1
            raise ConnectionError("the mail server is busy")
        self.mailed[ctx.id] = job.number
