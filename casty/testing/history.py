"""`History`: compares what callers were told about their calls with what the members have applied. Pure."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from casty.errors import CastyError


@dataclass(slots=True, eq=False)
class Call:
    """One message or command of one caller."""

    number: int
    caller: Hashable
    """The calls of one caller take effect in the order of their numbers."""
    text: str
    index: int | None = None
    """Where it took effect."""
    place: int = 0
    """Among the calls with that index."""
    was_applied: bool = False
    """Stays true if a restore takes the effect back."""
    refusal: str = ""

    def __str__(self) -> str:
        return f"call {self.number} ({self.text})"


class History:
    """The calls of one kind, and where they took effect.

    The index of a command is that of its log entry. The index of a message is the stamp of its batch.
    """

    def __init__(self) -> None:
        self.calls: list[Call] = []
        """By number."""
        self.applied: dict[tuple[int, int], Call] = {}
        """By index and place, in the order of the log."""
        self.violation: str | None = None
        """The first broken guarantee. It is not raised, because the code under test would catch it."""
        self._latest: dict[Hashable, Call] = {}
        """The last call of each caller that took effect."""
        self._settled: dict[Hashable, int] = {}
        """For each caller: its calls with lower numbers can no longer take effect."""

    @property
    def last_index(self) -> int:
        """That of the last call that any member has applied. A read that begins now must see it."""
        return next(reversed(self.applied), (0, 0))[0]

    def violate(self, guarantee: str, evidence: str) -> None:
        """Notes a broken guarantee, unless one was broken before."""
        self.violation = self.violation or f"{guarantee}: {evidence}"

    def begin(self, caller: Hashable, text: str) -> Call:
        """Notes a call, before it is sent."""
        self.calls.append(call := Call(len(self.calls), caller, text))
        return call

    def end(self, call: Call, error: CastyError | None) -> None:
        """Checks what the caller was told. `error` is None if it got a result."""
        if error is not None and error.effect == "no":
            self.refuse(call, repr(error))
        elif (error is None or error.effect == "yes") and not call.was_applied:
            self.violate("an acknowledged call is not lost", f"no member has applied {call}")

    def refuse(self, call: Call, refusal: str) -> None:
        """The caller was told that the call has no effect."""
        call.refusal = refusal
        self._check_refusal(call)

    def apply(self, call: Call, index: int, member: str, place: int = 0) -> None:
        """Checks a call that takes effect. Each member reports it, also again after a restart."""
        if (other := self.applied.setdefault((index, place), call)) is not call:
            self.violate("all members have one log", f"{index} has {other}, but {call} on {member}")
        elif call.index is None:
            call.index = index
            call.place = place
            call.was_applied = True
            self._check_refusal(call)
            self._check_order(call)
        elif (call.index, call.place) != (index, place):
            self.violate("a call takes effect once", f"{call} is applied at {call.index} and at {index}")

    def read(self, needed: int, seen: int, reader: str) -> None:
        """Checks a read that has seen all up to the index `seen`. `needed` is `last_index` at its begin."""
        if seen < needed:
            self.violate("a read is not stale", f"{reader} has read at {seen}; expected {needed} or later")

    def settle(self, caller: Hashable, count: int) -> None:
        """A query of this caller has its answer. It began when there were `count` calls."""
        self._settled[caller] = max(count, self._settled.get(caller, 0))

    def go_back(self, index: int) -> None:
        """Takes back the effects after this index, as the restore of a backup does."""
        while self.last_index > index:
            self.applied.popitem()[1].index = None
        self._latest = {call.caller: call for call in self.applied.values()}
        self._settled.clear()

    def _check_refusal(self, call: Call) -> None:
        if call.refusal and call.was_applied:
            self.violate("a refused call has no effect", f"{call} is applied, but got {call.refusal}")

    def _check_order(self, call: Call) -> None:
        before = self._latest.get(call.caller, call)
        if before.number > call.number:
            self.violate("the calls of a client keep their order", f"{call} is applied after {before}")
        if call.number < self._settled.get(call.caller, 0):
            self.violate("a query follows the earlier messages", f"{call} is applied after a later query")
        self._latest[call.caller] = call
