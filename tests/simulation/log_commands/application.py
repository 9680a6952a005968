"""A ledger on the log, whose limit changes with each version, and the record of what it has done."""

import asyncio
import json
from dataclasses import dataclass
from typing import Final, NamedTuple

from casty import ApplicationError, DistributedActorSystem, Request
from casty.types import LogPosition, Stamp

LIMITS: Final = (50, 30, 70)
"""The largest amount that each version accepts, in turn."""

PADDING_MAX: Final = 30_000
"""Two results of this size do not fit in one frame."""


@dataclass(frozen=True)
class Post(Request[tuple[int, int, bytes]]):
    number: int
    """The position of its first call among all calls. Only a retry with an idempotency key repeats it."""
    amount: int
    padding: int = 0


class PostDeclinedError(ApplicationError):
    pass


class Books(NamedTuple):
    count: int = 0
    checksum: int = 0
    """Depends on all accepted commands, their order and their stamps, so that a difference never fades."""


class Run(NamedTuple):
    """One command, as the apply callback has received it. `millis` is 0 if it has no time."""

    command: Post
    version: int
    millis: int

    @classmethod
    def of(cls, command: Post, at: Stamp) -> Run:
        try:
            return cls(command, at.version, round(1000 * at.time))
        except RuntimeError:
            return cls(command, at.version, 0)

    @property
    def identity(self) -> tuple[int, int, int]:
        return self.command.number, self.version, self.millis


def apply_rules(books: Books, run: Run) -> tuple[int, int, bytes] | PostDeclinedError:
    """Return the result of a command, which begins with the new books, or its rejection."""
    if run.command.amount > LIMITS[run.version % len(LIMITS)]:
        return PostDeclinedError(run.command.number, books.count)
    return books.count + 1, hash((books.checksum, *run.identity)), bytes(run.command.padding)


class History:
    """What the whole cluster has done."""

    def __init__(self) -> None:
        self.runs: list[Run] = []
        """The commands that have run, in log order."""
        self.accepted: list[Run] = []
        self.deployed_version = 0
        """The highest version that all members have had at the same time."""
        self.has_restored = False
        """Whether any member has restored a snapshot."""
        self.problems: list[str] = []


class Ledger:
    """The state machine of one process. `style` is "stamp", "position" or "async"."""

    def __init__(self, name: str, version: int, history: History, style: str) -> None:
        self.name = name
        self.version = version
        self.books = Books()
        self.turns = 0
        """How many commands it has accepted or rejected."""
        self.apply_seconds = 0.0
        self.is_attached = False
        self.halt: str | None = None
        self._history = history
        self._style = style

    def __str__(self) -> str:
        return f"{self.name} (version {self.version})"

    def attach(self, system: DistributedActorSystem, key_seconds: float) -> None:
        apply = {"stamp": self._apply, "position": self._apply_at, "async": self._apply_slowly}[self._style]
        system.set_apply_callback(apply, version=self.version, clients=True, idempotency_seconds=key_seconds)
        system.set_snapshot_callbacks(self._create, self._restore)
        self.is_attached = True

    async def _apply_slowly(self, command: Post, at: Stamp) -> tuple[int, int, bytes]:
        await asyncio.sleep(self.apply_seconds)
        return self._apply(command, at)

    def _apply_at(self, command: Post, at: LogPosition) -> tuple[int, int, bytes]:
        return self._apply(command, at)

    def _apply(self, command: Post, at: Stamp) -> tuple[int, int, bytes]:
        history = self._history
        run = Run.of(command, at)
        outcome = apply_rules(self.books, run)
        if self.turns == len(history.runs):
            history.runs.append(run)
            if not isinstance(outcome, PostDeclinedError):
                history.accepted.append(run)
            if run.version > history.deployed_version:
                history.problems.append(f"{run} has a version that not all members have had")
        elif (first := history.runs[self.turns]).identity != run.identity:
            history.problems.append(f"{self} has applied {run} in the place of {first}")
        if run.version > self.version:
            history.problems.append(f"{self} has applied {run}, whose rules it does not know")
        self.turns += 1
        if isinstance(outcome, PostDeclinedError):
            raise outcome
        self.books = Books(*outcome[:2])
        return outcome

    def _create(self) -> bytes:
        return json.dumps([self.turns, *self.books]).encode()

    def _restore(self, data: bytes) -> None:
        history = self._history
        self.turns, *books = json.loads(data)
        self.books = Books(*books)
        history.has_restored = True
        if self.turns and history.runs[self.turns - 1].version > self.version:
            history.problems.append(f"{self} has restored a snapshot of a later version")
