"""`Bank` makes the transfers through a client that never fails, and audits the accounts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Final

from casty import ActorFailedError, Client, NotSentError
from stress.nodes import EXPECTED, CheckError, polls
from stress.transfers.accounts import ACCOUNTS, Statement, Transfer
from stress.transfers.books import Books
from stress.transfers.checks import Lines

LANES: Final = 20
"""Each has one transfer in flight."""

DELAY_SECONDS_MAX: Final = 4.0
"""The timer delay. It outlasts most faults, so that many timers are pending during each."""

ASK_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 120.0
"""After the last transfer, all messages, timers and jobs must have ended within this time."""


class Bank:
    def __init__(self, client: Client, folder: Path, seed: int) -> None:
        self.books = Books()
        self.charges: list[str] = []
        """The lines that the workers of all nodes have written."""
        self.unreadable = 0
        """How many transfers an old version has refused during a deploy."""
        self.is_stopping = False
        self._client = client
        self._charge_lines = Lines(folder, "*.charges")
        self._rng = Random(f"transfers {seed}")
        self._latest = -1
        """The highest number of a transfer that was answered."""

    async def run(self, rate: float) -> None:
        """Makes at most about `rate` transfers a second, until `is_stopping`. Raises any unexpected error."""
        await asyncio.gather(*(self._lane(rate / LANES) for _ in range(LANES)))

    async def _lane(self, rate: float) -> None:
        rng = self._rng
        answers = self.books.answers
        while not self.is_stopping:
            source, target = rng.sample(range(ACCOUNTS), 2)
            each = Transfer(len(answers), source, target, rng.randint(1, 40), rng.uniform(0, DELAY_SECONDS_MAX))
            answers[each] = None
            try:
                answers[each] = await self._client.ref(f"account/{source}").ask(each, timeout=ASK_SECONDS)
                self._latest = max(self._latest, each.number)
            except ActorFailedError as error:
                if error.error_type != "UnreadableState":
                    raise
                answers[each] = False  # the old leader had no current voter to hand over to (REPLICA-10)
                self.unreadable += 1
            except EXPECTED as error:
                if error.effect == "no":
                    answers[each] = False
            await asyncio.sleep(rng.uniform(0, 2 / rate))

    async def progress(self) -> None:
        """Waits until a new transfer is answered."""
        first = len(self.books.answers)
        async for _ in polls(lambda: "a majority of the members is alive, but no transfer succeeds"):
            if self._latest >= first:
                return

    async def audit(self, read: Callable[[], Awaitable[list[Statement]]]) -> None:
        """Waits until the statements match the books. Raises CheckError if they do not in time."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            try:
                statements = await read()
            except NotSentError as error:  # a node that has just restarted is dialled after a pause
                found = [str(error)]
            else:
                self.charges += (line for _, line in self._charge_lines.read())
                if not (found := self.books.differences(statements, self.charges)):
                    return
            if time.monotonic() > deadline:
                raise CheckError("\n".join(found[:20]))
            await asyncio.sleep(1)
