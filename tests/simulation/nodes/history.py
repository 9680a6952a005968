"""Records the calls of users, and checks their outcomes against the committed log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from casty.testing.sim.process import Process
from tests.simulation.core.violation import Violation

LATE_SECONDS = 0.25
"""After its timeout, until a call has ended: callbacks take time, and run one after another."""

CALL_SECONDS_MAX = 15.0
"""A call without a timeout ends sooner: its node or a connection is given up by then."""


@dataclass(slots=True, eq=False)
class Call:
    """One call of a user. Without an outcome it has not ended, or its process was killed meanwhile."""

    kind: str
    number: int
    process: Process
    began: float
    timeout: float | None
    place: int
    """How many commands were known to be committed when it began."""
    outcome: str = ""

    def __str__(self) -> str:
        where = self.process.host.address
        return f"{self.kind} {self.number} on {where}, at {self.began:.3f}, timeout {self.timeout}"


class History:
    """All calls, and the one order of commands that there may be."""

    def __init__(self) -> None:
        self.order: list[int] = []
        """The commands as the state machines have them, the longest list of all."""
        self.broken: Violation | None = None
        """The first violation. Code under test would catch it, were it raised where it is found."""
        self.is_calm = False
        """Nothing is wrong any more, and all nodes have noticed."""
        self.counts: Counter[str] = Counter()
        self.acknowledged = 0
        """How long the order was when it held all that was acknowledged."""
        self._places: dict[int, int] = {}
        self._refused: dict[int, Call] = {}
        self._open: dict[Call, None] = {}
        self._numbers = 0
        self._handled: set[tuple[str, int]] = set()

    def violate(self, invariant: str, text: str) -> None:
        if self.broken is None:
            self.broken = Violation(invariant, text)

    # ------------------------------------------------------------------------------------------------- calls

    def begin(self, kind: str, process: Process, timeout: float | None) -> Call:
        self._numbers += 1
        now = process.host.clock.now
        call = Call(kind, self._numbers, process, now, timeout, self.acknowledged)
        self._open[call] = None
        return call

    def end(self, call: Call, outcome: str) -> None:
        del self._open[call]
        call.outcome = outcome
        self.counts[f"{call.kind}: {outcome}"] += 1
        self._require_in_time(call)

    def refuse(self, call: Call, outcome: str) -> None:
        """The command was certainly not appended."""
        self.end(call, outcome)
        self._refused[call.number] = call
        if call.number in self._places:
            self.violate(
                "refused is never appended", f"{call}: {outcome}, but it is at {self._places[call.number]}"
            )

    def acknowledge(self, call: Call, state: Sequence[int]) -> None:
        """The command is committed, and applied to this state."""
        self.end(call, "done")
        place = self._places.get(call.number)
        if place is None or len(state) <= place:
            self.violate(
                "acknowledged is applied", f"{call}: done, but its node has applied {len(state)}, place {place}"
            )
            return
        if place < call.place:
            self.violate(
                "later calls come later", f"{call} is at {place}; {call.place} were committed before it began"
            )
        self.acknowledged = max(self.acknowledged, place + 1)

    def _require_in_time(self, call: Call) -> None:
        process = call.process
        limit = CALL_SECONDS_MAX if call.timeout is None else call.timeout
        took = process.host.clock.now - call.began - process.paused_since(call.began)
        if took > limit + LATE_SECONDS:
            self.violate("calls end in time", f"{call} has taken {took:.3f} s")

    def abandon(self, process: Process) -> None:
        """Its users were cancelled."""
        for call in [call for call in self._open if call.process is process]:
            del self._open[call]
            self.counts[f"{call.kind}: cancelled"] += 1

    def look(self) -> None:
        """At the calls that have not ended."""
        for call in list(self._open):
            if call.process.is_over:
                del self._open[call]
                self.counts[f"{call.kind}: killed"] += 1
            else:
                self._require_in_time(call)

    @property
    def open_calls(self) -> list[str]:
        return [str(call) for call in self._open if not call.process.is_over]

    # ------------------------------------------------------------------------------------------------ commands

    def apply(self, state: Sequence[int], number: int, who: str) -> None:
        """A state machine that was `state` gets the command."""
        place = len(state)
        if place == len(self.order):
            if number in self._places:
                self.violate(
                    "applied once", f"{who} applies {number} at {place}, and at {self._places[number]}"
                )
            if number in self._refused:
                self.violate(
                    "refused is never appended", f"{self._refused[number]} was refused, and is at {place}"
                )
            self.order.append(number)
            self._places[number] = place
        elif self.order[place] != number:
            self.violate(
                "one order", f"{who} applies {number} at {place}, where another has {self.order[place]}"
            )

    def restore(self, state: Sequence[int], who: str) -> None:
        if list(state) != self.order[: len(state)]:
            self.violate("one order", f"{who} restores a state that no order of commands leads to")

    def require(self, count: int, state: Sequence[int], who: str) -> None:
        """While all is well, a node that is ready has applied so many commands as were acknowledged before."""
        if self.is_calm and len(state) < count:
            self.violate("a ready node is up to date", f"{who} has {len(state)} of {count} commands")

    # ------------------------------------------------------------------------------------------------ messages

    def handle(self, kind: str, number: int, who: str) -> None:
        """An actor was given a message."""
        if (kind, number) in self._handled:
            self.violate("delivered at most once", f"{kind} {number} came to {who}, and somewhere before")
        self._handled.add((kind, number))
        self.counts[f"{kind} handled"] += 1
