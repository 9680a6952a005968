"""The demo's workload: transfers between accounts, receipt jobs, and audits of the total balance."""

import asyncio
import itertools
import random
from collections import Counter

from casty import DistributedActorSystem, JobContext
from casty.cli.demo.bank import ACCOUNTS, Account, Bank, GetTotals, SendReceipt, Transfer

CONCURRENCY = 8
"""Number of simultaneous transfers."""

MAIL_SECONDS = 0.3
"""Simulated mail server latency, long enough that many jobs are running when a leader dies."""

MAIL_FAILURES = 10
"""The simulated mail server fails once in this many attempts."""

COUNT_SECONDS = 0.2
"""Interval between audits of the total balance."""

CALL_SECONDS = 60.0
"""Timeout for each call, long enough to span several elections."""


class Load:
    """Generates numbered bank transfers, relying on Casty to find the leader and retry failed requests."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.acknowledged: set[int] = set()
        self.mailed: dict[str, int] = {}
        """Receipt numbers by job id, deduplicated as by a mail server with idempotency keys."""
        self.failed_attempts = 0
        self.sums = Counter[int]()
        """How many times each total balance was observed."""
        self.open_receipts = 0
        """Number of unsent receipts at the last audit."""
        self._system = system
        self._numbers = itertools.count()
        self._attempts = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True

    def start(self) -> None:
        self._system.worker(SendReceipt, self._send_receipt, concurrency=1000)
        self._tasks = [asyncio.create_task(self._transfer()) for _ in range(CONCURRENCY)]
        self._tasks.append(asyncio.create_task(self._keep_counting()))

    async def stop(self) -> None:
        """Stop once the transfers in flight have finished, and raise the error of any that failed."""
        self._running = False
        await asyncio.gather(*self._tasks)

    def cancel(self) -> None:
        """Cancel the transfers in flight, if any."""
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
