"""The outcomes of a whole run, and the exit status that they lead to."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from conformance.outcome import Outcome, State

_UNPLAYED: Final = (State.SKIP, State.UNSUPPORTED)


class Exit(IntEnum):
    """The exit status of a run."""

    CONFORMS = 0
    FAILED = 1
    INCONCLUSIVE = 2
    HARNESS_ERROR = 3
    USAGE = 64
    INTERRUPTED = 130


def failing(*, strict: bool) -> set[State]:
    """The states that fail a run."""
    return {State.FAIL, State.XPASS, *([State.NONSTRICT] if strict else [])}


@dataclass(slots=True)
class Run:
    """The results of a run."""

    outcomes: list[Outcome] = field(default_factory=list[Outcome])
    seconds: float = 0.0
    interrupted: bool = False
    is_stopped: bool = False
    """Whether a failure has ended the run early (`--fail-fast`)."""
    trouble: list[str] = field(default_factory=list[str])
    """Errors outside of a case, such as a crashed worker."""

    def unplayed(self, may_skip: Collection[str] | None) -> list[Outcome]:
        """The outcomes of cases that did not run and are not in `may_skip`. None allows all."""
        if may_skip is None:
            return []
        return [each for each in self.outcomes if each.state in _UNPLAYED and each.case not in may_skip]

    def status(self, selected: int, *, strict: bool, may_skip: Collection[str] | None = None) -> Exit:
        """The exit status: the worst outcome decides. A selected case without an outcome is an error of the
        harness."""
        states = {outcome.state for outcome in self.outcomes}
        if self.interrupted:
            return Exit.INTERRUPTED
        is_whole = self.is_stopped or len(self.outcomes) == selected
        if self.trouble or State.HARNESS_ERROR in states or not is_whole:
            return Exit.HARNESS_ERROR
        if states & failing(strict=strict):
            return Exit.FAILED
        if State.INCONCLUSIVE in states or self.unplayed(may_skip) or states <= set(_UNPLAYED):
            return Exit.INCONCLUSIVE
        return Exit.CONFORMS
