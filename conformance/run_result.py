"""The outcomes of all cases in a run of the conformance suite, and the exit status that they lead to."""

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from conformance.outcome import Outcome, State

UNCHECKED: Final = (State.INCOMPLETE, State.UNSUPPORTED)
"""The results of a case that make a run inconclusive, unless the baseline lists it under `[skip]`."""
_SKIPPED: Final = (State.SKIP, State.UNSUPPORTED)


class Exit(IntEnum):
    """The exit status of a run of the conformance suite."""

    CONFORMS = 0
    FAILED = 1
    INCONCLUSIVE = 2
    HARNESS_ERROR = 3
    USAGE = 64
    INTERRUPTED = 130


def failing(*, strict: bool) -> set[State]:
    """Return the results of a case that make the whole run fail.

    They are a failure (FAIL), a pass where a failure was expected (XPASS) and, with `strict`, a broken SHOULD
    rule (NONSTRICT).
    """
    return {State.FAIL, State.XPASS, *([State.NONSTRICT] if strict else [])}


@dataclass(slots=True)
class Run:
    """The outcomes of all cases in one run of the suite, and whether it stopped early."""

    outcomes: list[Outcome] = field(default_factory=list[Outcome])
    seconds: float = 0.0
    interrupted: bool = False
    is_stopped: bool = False
    """Whether `--fail-fast` stopped the run at its first failure or harness error."""
    trouble: list[str] = field(default_factory=list[str])
    """Messages about errors outside any case, such as a crashed worker process."""

    def unexpected_skips(self, expected_skips: Collection[str]) -> list[Outcome]:
        """Return the outcomes of skipped and unsupported cases, except those in `expected_skips`."""
        return [each for each in self.outcomes if each.state in _SKIPPED and each.case not in expected_skips]

    def status(
        self,
        selected: int,
        *,
        strict: bool,
        expected_skips: Collection[str] = (),
        forbids_skips: bool = False,
    ) -> Exit:
        """Return the exit status of the run, which its worst outcome determines.

        Args:
            selected: The number of outcomes expected. A missing outcome is a harness error.
            strict: Whether a broken SHOULD rule fails the run.
            expected_skips: The ids of the cases that the user expects to be skipped. Any other case
                that could not complete its checks makes the run inconclusive.
            forbids_skips: Whether a skipped or unsupported case outside `expected_skips` also makes the run
                inconclusive.
        """
        states = {outcome.state for outcome in self.outcomes}
        if self.interrupted:
            return Exit.INTERRUPTED
        is_complete = self.is_stopped or len(self.outcomes) == selected
        if self.trouble or State.HARNESS_ERROR in states or not is_complete:
            return Exit.HARNESS_ERROR
        if states & failing(strict=strict):
            return Exit.FAILED
        if State.INCONCLUSIVE in states or not any(outcome.has_run for outcome in self.outcomes):
            return Exit.INCONCLUSIVE
        if any(each.state in UNCHECKED and each.case not in expected_skips for each in self.outcomes):
            return Exit.INCONCLUSIVE
        if forbids_skips and self.unexpected_skips(expected_skips):
            return Exit.INCONCLUSIVE
        return Exit.CONFORMS
