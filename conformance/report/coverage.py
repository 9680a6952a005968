"""Compares the cases that passed in a run with the cases that its level or profile requires.

Every report takes its "n of m" from here, so that none of them claims a pass without full evidence.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from conformance.case import Case
from conformance.outcome import Outcome, State, worst
from conformance.settings import Settings
from conformance.strings import abridged

PARTIAL: Final = "partial"
NOT_RUN: Final = "not run"
SHORTENED: Final = "shortened"
_LIBRARY_OPTIONS: Final = ("change", "compact", "read")
"""The options of a greeting that add requests to the trials of the `library` profile."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """The cases that a verdict requires, divided into those that passed in full and those that did not."""

    passed: Sequence[str]
    """The ids of the required cases that passed."""
    missing: Mapping[str, str]
    """What became of each other required case, by id: its state, "not run" or "shortened"."""
    undeclared: Sequence[str] = ()
    """The capabilities that the run would have tested if the implementation had declared them."""

    @property
    def required(self) -> int:
        """The number of required cases."""
        return len(self.passed) + len(self.missing)

    @property
    def fraction(self) -> str:
        """The numbers of passed and of required cases, as in "3 of 4" or "4 of 4, shortened"."""
        shortened = sum(reason == SHORTENED for reason in self.missing.values())
        return f"{len(self.passed) + shortened} of {self.required}" + (f", {SHORTENED}" if shortened else "")

    def describe_pass(self) -> str:
        """Summarize a full pass, as in "all 4 cases passed; not declared, and so not tested: snapshot"."""
        text = f"all {self.required} cases passed"
        if self.undeclared:
            text += f"; not declared, and so not tested: {', '.join(self.undeclared)}"
        return text

    def label(self, verdict: str) -> str:
        """Return a verdict as the reports show it, which adds the fraction to "partial"."""
        return f"{PARTIAL} ({self.fraction})" if verdict == PARTIAL else verdict

    def restricted_to(self, ids: Collection[str]) -> Coverage:
        """Return the coverage of only the cases with these ids."""
        passed = [id for id in self.passed if id in ids]
        missing = {id: reason for id, reason in self.missing.items() if id in ids}
        return Coverage(passed, missing)

    def describe_missing(self) -> str:
        """Summarize the cases that did not pass, as in "5 not run, 1 shortened (Z-05)"."""
        by_reason: dict[str, list[str]] = {}
        for id, reason in self.missing.items():
            by_reason.setdefault(reason, []).append(id)
        phrases = [
            f"{len(ids)} {reason} ({abridged(ids)})" for reason, ids in by_reason.items() if reason != NOT_RUN
        ]
        if NOT_RUN in by_reason:
            phrases.insert(0, f"{len(by_reason[NOT_RUN])} {NOT_RUN}")
        return ", ".join(phrases)


def measure_coverage(cases: Mapping[str, Case], outcomes: Sequence[Outcome], settings: Settings) -> Coverage:
    """Return which cases a run needs for a full pass, and which of them passed.

    A run needs every case of its profile and level that applies to the node, whether or not it was selected.
    A case that ends as SKIP does not apply. Any other case, such as a nightly one, counts only if it fails.

    Args:
        cases: All known cases, by id.
        outcomes: The outcomes of the run. A repeated case counts once, with its worst state.
        settings: The settings of the run.
    """
    profile = profile_of(cases, outcomes)
    states: dict[str, list[State]] = {}
    for outcome in outcomes:
        states.setdefault(outcome.case, []).append(outcome.state)
    passed: list[str] = []
    missing: dict[str, str] = {}
    for id, case in cases.items():
        state = worst(states[id]) if id in states else None
        is_required = case.profile == profile and _belongs_to_level(case, settings)
        if state is None:
            if is_required:
                missing[id] = NOT_RUN
        elif state.is_failure:
            missing[id] = state.value
        elif state is State.SKIP or not is_required:
            continue
        elif state not in (State.PASS, State.XPASS):
            missing[id] = state.value
        elif case.is_shortened(settings):
            missing[id] = SHORTENED
        else:
            passed.append(id)
    return Coverage(passed, missing, _undeclared(cases, profile, settings))


def _undeclared(cases: Mapping[str, Case], profile: str, settings: Settings) -> list[str]:
    if profile == "library":
        return [name for name in _LIBRARY_OPTIONS if name not in settings.caps]
    tested = {
        name
        for case in cases.values()
        if case.profile == profile and settings.level.includes(case.level)
        for name in case.needed_capabilities(settings.level)
    }
    return sorted(name for name in tested if not settings.expects(name))


def _belongs_to_level(case: Case, settings: Settings) -> bool:
    return settings.level.includes(case.level) and "nightly" not in case.tags and not case.unmet_need(settings)


def profile_of(cases: Mapping[str, Case], outcomes: Sequence[Outcome]) -> str:
    """Return the profile of a run: that of its outcomes or, if no case finished, that of its `cases`."""
    first = outcomes[0].case if outcomes else next(iter(cases))
    return cases[first].profile


def describe_scope(profile: str, level: str) -> str:
    """Name what a run is held to, as in "the level raft". Only the `protocol` profile has levels."""
    return f"the level {level}" if profile == "protocol" else f"the {profile} profile"
