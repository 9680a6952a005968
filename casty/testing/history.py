"""`History`: compares what callers were told about their commands with what the members have applied. Pure."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from casty.errors import (
    ApplyError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ReentrancyError,
    ResultLostError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)

NO_EFFECT: Final = (
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ReentrancyError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)
"""The errors of `execute` that say: the command has no effect, now or later."""

TOOK_EFFECT: Final = (ApplyError, ResultLostError)
"""The errors of `execute` that say: the command has taken effect."""


@dataclass(slots=True, eq=False)
class Call:
    """One command of one caller."""

    number: int
    caller: Hashable | None
    """The commands of one caller take effect in the order of their numbers. None promises no order."""
    text: str
    index: int | None = None
    """The log entry at which it took effect."""
    place: int = 0
    """Among the runs of replicated actors in that entry."""
    was_applied: bool = False
    """Stays true if a restore takes the effect back."""
    refusal: str = ""

    def __str__(self) -> str:
        return f"call {self.number} ({self.text})"


class History:
    """The calls of one run, and the log entries at which they took effect."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        """By number."""
        self.applied: dict[tuple[int, int], Call] = {}
        """By log index and place, in the order of the log."""
        self.violation: str | None = None
        """The first broken guarantee. It is not raised, because the code under test would catch it."""
        self._latest: dict[Hashable, Call] = {}
        """The last call of each caller that took effect."""

    @property
    def last_index(self) -> int:
        """The last command that any member has applied. A read that begins now must see it."""
        return next(reversed(self.applied), (0, 0))[0]

    def violate(self, guarantee: str, evidence: str) -> None:
        """Notes a broken guarantee, unless one was broken before."""
        self.violation = self.violation or f"{guarantee}: {evidence}"

    def begin(self, caller: Hashable | None, text: str) -> Call:
        """Notes a call, before its command is sent."""
        self.calls.append(call := Call(len(self.calls), caller, text))
        return call

    def end(self, call: Call, error: BaseException | None) -> None:
        """Checks what the caller was told. `error` is None if it got a result."""
        if isinstance(error, NO_EFFECT):
            call.refusal = repr(error)
            self._check_refusal(call)
        elif (error is None or isinstance(error, TOOK_EFFECT)) and not call.was_applied:
            self.violate("an acknowledged command is not lost", f"no member has applied {call}")

    def apply(self, call: Call, index: int, member: str, place: int = 0) -> None:
        """Checks a command that a state machine gets. Each member reports it, also again after a restart."""
        if (other := self.applied.setdefault((index, place), call)) is not call:
            self.violate("all members have one log", f"entry {index} is {other}, but {call} on {member}")
        elif call.index is None:
            call.index, call.place, call.was_applied = index, place, True
            self._check_refusal(call)
            self._check_order(call)
        elif (call.index, call.place) != (index, place):
            self.violate("a command takes effect once", f"{call} is applied at {call.index} and at {index}")

    def read(self, needed: int, seen: int, reader: str) -> None:
        """Checks a read that has seen the log up to `seen`. `needed` is `last_index` at its begin."""
        if seen < needed:
            self.violate(
                "a read is not stale", f"{reader} has read at entry {seen}; expected {needed} or later"
            )

    def go_back(self, index: int) -> None:
        """Takes back the effects after this entry, as the restore of a backup does."""
        while self.last_index > index:
            self.applied.popitem()[1].index = None
        self._latest = {call.caller: call for call in self.applied.values()}

    def _check_refusal(self, call: Call) -> None:
        if call.refusal and call.was_applied:
            self.violate("a refused command has no effect", f"{call} is applied, but raised {call.refusal}")

    def _check_order(self, call: Call) -> None:
        before = self._latest.get(call.caller, call)
        if call.caller is not None and before.number > call.number:
            self.violate("the commands of a node keep their order", f"{call} is applied after {before}")
        self._latest[call.caller] = call
