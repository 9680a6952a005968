"""`Bank` makes transfers through a client that is never killed, and audits the accounts."""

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
"""The number of concurrent tasks that make transfers. Each has at most one transfer in flight."""

DELAY_SECONDS_MAX: Final = 4.0
"""The longest timer delay. It outlasts most faults, so that many timers are pending during each fault."""

ASK_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 120.0
"""The time allowed after the last transfer for all messages, timers and jobs to finish."""


class Bank:
    def __init__(self, client: Client, folder: Path, seed: int) -> None:
        self.books = Books()
        self.charges: list[str] = []
        """One line for each successful attempt of a `Charge` job, from the workers of all nodes."""
        self.unreadable = 0
        """The number of transfers that an old version refused during a deploy."""
        self.is_stopping = False
        self._client = client
        self._charge_lines = Lines(folder, "*.charges")
        self._rng = Random(f"transfers {seed}")
        self._latest = -1
        """The highest transfer number that has received a reply."""

    async def run(self, rate: float) -> None:
        """Make up to about `rate` transfers a second until `is_stopping` is set. Unexpected errors
        propagate.
        """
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
                answers[each] = False  # no upgraded voter could take over as leader (REPLICA-10)
                self.unreadable += 1
            except EXPECTED as error:
                if error.effect == "no":
                    answers[each] = False
            await asyncio.sleep(rng.uniform(0, 2 / rate))

    async def progress(self) -> None:
        """Wait until a transfer that starts after this call gets a reply."""
        first = len(self.books.answers)
        async for _ in polls(lambda: "a majority of the members is alive, but no transfer succeeds"):
            if self._latest >= first:
                return

    async def audit(self, read: Callable[[], Awaitable[list[Statement]]]) -> None:
        """Wait until the statements from `read` match the books. Raise CheckError after `SETTLE_SECONDS`."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            try:
                statements = await read()
            except NotSentError as error:  # reconnecting to a restarted node takes a moment
                found = [str(error)]
            else:
                self.charges += (line for _, line in self._charge_lines.read())
                if not (found := self.books.differences(statements, self.charges)):
                    return
            if time.monotonic() > deadline:
                raise CheckError("\n".join(found[:20]))
            await asyncio.sleep(1)
