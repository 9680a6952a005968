"""Check the outcomes that callers observed against what the members actually applied. Pure."""

from collections.abc import Hashable
from dataclasses import dataclass

from casty.errors import CastyError


@dataclass(slots=True, eq=False)
class Call:
    """A message or command submitted by a caller."""

    number: int
    caller: Hashable
    """Identifies the caller. Calls from the same caller must take effect in the order they were made."""
    text: str
    index: int | None = None
    """The log index or store revision at which the call took effect."""
    position: int = 0
    """The call's position among those with the same index."""
    was_applied: bool = False
    """Whether the call ever took effect, even if restoring a backup later undid it."""
    refusal: str = ""

    def __str__(self) -> str:
        return f"call {self.number} ({self.text})"


class History:
    """A history of actor messages or of log commands, with the index at which each took effect.

    A command's index is its log index. A message's index is the store revision of its batch.
    """

    def __init__(self) -> None:
        self.calls: list[Call] = []
        """All calls, indexed by `Call.number`."""
        self.applied: dict[tuple[int, int], Call] = {}
        """The calls that took effect, keyed by index and position, in log order."""
        self.violation: str | None = None
        """The first broken guarantee. It is not raised, because the code under test would catch it."""
        self._latest: dict[Hashable, Call] = {}
        """The last call of each caller that took effect."""
        self._settled: dict[Hashable, int] = {}
        """Maps each caller to a call number. That caller's earlier calls may no longer take effect."""

    @property
    def last_index(self) -> int:
        """The index of the latest call applied by any member. A read that starts now must see that call."""
        return next(reversed(self.applied), (0, 0))[0]

    def violate(self, guarantee: str, evidence: str) -> None:
        """Record a violated guarantee. Only the first violation is kept."""
        self.violation = self.violation or f"{guarantee}: {evidence}"

    def begin(self, caller: Hashable, text: str) -> Call:
        """Record a call that is about to be sent."""
        call = Call(len(self.calls), caller, text)
        self.calls.append(call)
        return call

    def end(self, call: Call, error: CastyError | None) -> None:
        """Check the outcome that the caller observed. `error` is None if the call succeeded."""
        if error is not None and error.effect == "no":
            self.refuse(call, repr(error))
        elif (error is None or error.effect == "yes") and not call.was_applied:
            self.violate("an acknowledged call is not lost", f"no member has applied {call}")

    def refuse(self, call: Call, refusal: str) -> None:
        """Record that the call was reported to its caller as having no effect."""
        call.refusal = refusal
        self._check_refusal(call)

    def apply(self, call: Call, index: int, member: str, position: int = 0) -> None:
        """Record that a member applied a call, and check that no guarantee was violated.

        A member may report the same call again when it replays the log.
        """
        other = self.applied.setdefault((index, position), call)
        if other is not call:
            self.violate("all members have one log", f"{index} has {other}, but {call} on {member}")
        elif call.index is None:
            call.index = index
            call.position = position
            call.was_applied = True
            self._check_refusal(call)
            self._check_order(call)
        elif (call.index, call.position) != (index, position):
            self.violate("a call takes effect once", f"{call} is applied at {call.index} and at {index}")

    def read(self, needed: int, seen: int, reader: str) -> None:
        """Check that a read did not return stale data.

        `seen` is the index that the read observed. `needed` is the value of `last_index` when the read
        started.
        """
        if seen < needed:
            self.violate("a read is not stale", f"{reader} has read at {seen}; expected {needed} or later")

    def settle(self, caller: Hashable, count: int) -> None:
        """Record that a caller's query was answered.

        `count` is the number of calls that had been made when the query started.
        """
        self._settled[caller] = max(count, self._settled.get(caller, 0))

    def go_back(self, index: int) -> None:
        """Undo the effects after `index`, as restoring a backup does."""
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
