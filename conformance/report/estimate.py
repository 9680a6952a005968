"""Estimates how much of a run of the conformance suite is done, and how long the rest will take.

Counting cases would mislead, because a few are long and most others take about a second. Each case
therefore has a typical duration, which is corrected by the speed of the cases that have finished.
"""

from collections.abc import Sequence
from typing import Final

from conformance.case import Case, Layer
from conformance.outcome import Outcome
from conformance.settings import Settings

_TYPICAL_SECONDS: Final = {Layer.SCRIPTED: 1.0, Layer.DISK: 5.0, Layer.LIVE: 8.0}
_ADAPTER_CASE_SECONDS: Final = 30.0
"""The typical duration of a case in the `store` and `library` profiles."""
_OVERRUN: Final = 0.25
"""The least time that a running case is assumed to need, as a share of the time that it has already taken."""


class RunEstimate:
    """Tracks the cases of a run as they start and finish, and estimates the share done and the time left.

    All times are in seconds, and `now` is a reading of a monotonic clock.

    Args:
        cases: The selected cases.
        settings: The options of the run, some of which lengthen cases.
        workers: The number of cases that run at the same time.
    """

    def __init__(self, cases: Sequence[Case], settings: Settings, workers: int) -> None:
        self._workers = workers
        self._typical = {case.id: typical_seconds(case, settings) for case in cases}
        self._waiting = [case.id for case in cases] * settings.repeat
        self._running: list[tuple[str, float]] = []
        """The id and start time of each running case."""
        self._total = sum(self._typical[id] for id in self._waiting)
        self._finished = 0.0
        # The sums of the measured and the typical durations of the cases that ran. Skipped cases say nothing
        # about speed. Both begin above zero, so that the first quick case does not sway the estimate.
        self._measured = self._predicted = 10.0
        # A library's cases take seconds or hours, depending on the adapter and on --trials.
        self._is_speed_known = all(case.profile != "library" for case in cases)

    def start(self, case_id: str, now: float) -> None:
        """Record that a case has started."""
        if case_id in self._waiting:
            self._waiting.remove(case_id)
            self._running.append((case_id, now))

    def finish(self, outcome: Outcome) -> None:
        """Record that a case has finished."""
        entry = next((entry for entry in self._running if entry[0] == outcome.case), None)
        if entry is None:
            return
        self._running.remove(entry)
        self._finished += self._typical[outcome.case]
        if outcome.has_run:
            self._measured += outcome.seconds
            self._predicted += self._typical[outcome.case]
            self._is_speed_known = True

    @property
    def fraction_done(self) -> float:
        """The share of the run's work that has finished, from 0 to 1. It never falls."""
        return self._finished / self._total

    def remaining_seconds(self, now: float) -> float | None:
        """Return the estimated time until the run ends, or None if there is no basis for an estimate yet."""
        if not self._is_speed_known:
            return None
        slowdown = self._measured / self._predicted
        work = [slowdown * self._typical[id] for id in self._waiting]
        for id, started_at in self._running:
            spent = now - started_at
            work.append(max(slowdown * self._typical[id] - spent, _OVERRUN * spent))
        # Workers share the cases, but cannot share one long case.
        return max(sum(work) / self._workers, max(work, default=0.0))


def typical_seconds(case: Case, settings: Settings) -> float:
    """Return roughly how long a case takes on a typical machine."""
    if case.group == "model":
        return settings.model_seconds
    if case.profile != "protocol":
        return _ADAPTER_CASE_SECONDS + (settings.mixed_seconds if "mixed" in case.tags else 0)
    return case.takes or _TYPICAL_SECONDS[case.layer]
