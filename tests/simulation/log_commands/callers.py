"""The callers of `execute` and the watchers of `commands`, and what each has seen."""

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any

from casty import CastyError, Client, CursorExpiredError, DistributedActorSystem
from tests.simulation.log_commands.application import (
    PADDING_MAX,
    Books,
    History,
    Ledger,
    Post,
    PostDeclinedError,
    Run,
    apply_rules,
)


@dataclass
class Call:
    """One call. Without an `outcome`, it was canceled or its process has ended."""

    command: Post
    caller: object
    key: str | None
    is_append: bool
    began_at: float
    runs_before: int
    """How many commands had run when the call began."""
    ended_at: float = inf
    runs_after: int | None = None
    outcome: object = None
    local_turns: int | None = None
    """How many commands the calling member had applied when the call ended."""

    def __str__(self) -> str:
        how = "append" if self.is_append else f"execute with the key {self.key}"
        return f"{self.command} ({how}, on {self.caller}, from {self.began_at:.3f} to {self.ended_at:.3f})"


class Calls:
    """Makes random calls, and records them."""

    def __init__(self, rng: Random, history: History, now: Callable[[], float]) -> None:
        self.made: list[Call] = []
        self.append_share = 1.0
        """The share of a member's calls that use `append_command`."""
        self._rng = rng
        self._history = history
        self._now = now
        self._key_share = rng.choice((0.1, 0.5))
        self._large_share = rng.choice((0.0, 0.0, 0.2))

    async def make(
        self, source: DistributedActorSystem | Client, ledger: Ledger | None, timeout: float | None
    ) -> None:
        """Make one call, which may be a retry. `ledger` is that of the source, if it is a member."""
        rng = self._rng
        number = len(self.made)
        padding = PADDING_MAX if rng.random() < self._large_share else 0
        command = Post(number, rng.choice((10, 10, 10, 40, 60, 99)), padding)
        is_append = ledger is not None and rng.random() < self.append_share
        key = None
        if not is_append and rng.random() < self._key_share:
            key = f"key {number}"
            # While the table of keys is full, a call with an uncertain attempt can learn nothing, and waits.
            timeout = timeout or 20.0
            earlier = [call for call in self.made[-rng.choice((5, 30, 200)) :] if call.key]
            if earlier and rng.random() < 0.6:
                first = rng.choice(earlier)
                key = first.key
                if rng.random() < 0.8:
                    command = first.command
        call = Call(command, ledger or source, key, is_append, self._now(), len(self._history.runs))
        self.made.append(call)
        try:
            if is_append:
                call.outcome = await source.append_command(command, timeout=timeout, forward=True)
            else:
                call.outcome = await source.execute(command, timeout=timeout, idempotency_key=key)
        except (CastyError, PostDeclinedError) as error:
            call.outcome = error
        call.ended_at = self._now()
        call.runs_after = len(self._history.runs)
        call.local_turns = None if ledger is None else ledger.turns


class Watcher:
    """Keeps a copy of the books, and resumes at its position on whichever node or client it is given."""

    def __init__(self, history: History, *, may_fall_behind: bool) -> None:
        self.books = Books()
        self.is_expired = False
        self._history = history
        self._may_fall_behind = may_fall_behind
        self._after = 0
        self._is_after_a_command = True

    async def follow(self, source: Any, ledger: Ledger | None, count: int) -> None:
        """Read `count` commands, unless the position expires."""
        history = self._history
        try:
            async with aclosing(source.commands(after=self._after)) as commands:
                for _ in range(count):
                    command, at = await anext(commands)
                    self._add(Run.of(command, at), at.index)
                    if ledger is not None and ledger.books.count < self.books.count:
                        history.problems.append(f"a watcher got {command} before {ledger} had applied it")
        except CursorExpiredError:
            self.is_expired = True
            is_current = self._is_after_a_command and self.books.count == len(history.accepted)
            if is_current or not (history.has_restored or self._may_fall_behind):
                history.problems.append(f"the position {self._after} of {self.books} has expired for no reason")

    def copy_from(self, system: DistributedActorSystem, ledger: Ledger) -> None:
        """Start again from a member's state, as the error advises."""
        self.books = ledger.books
        self._after = system.last_applied
        self._is_after_a_command = self.is_expired = False

    def _add(self, run: Run, index: int) -> None:
        expected = self._history.accepted[self.books.count :][:1]
        outcome = apply_rules(self.books, run)
        if [run.identity] != [each.identity for each in expected] or index <= self._after:
            self._history.problems.append(
                f"after index {self._after}, a watcher got {run} instead of {expected}"
            )
        if not isinstance(outcome, PostDeclinedError):
            self.books = Books(*outcome[:2])
        self._after = index
        self._is_after_a_command = True
