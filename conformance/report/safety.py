"""Derives a verdict on each of Raft's safety properties from the outcomes of a run.

A property fails only if the observed behavior can break it in a cluster of correct Raft servers. Failures of
stricter requirements are reported separately; see `conformance.report.deviations`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from conformance.case import Case, Harm
from conformance.library.properties import LINEARIZABLE_READS, SAFETY_PROPERTIES, Property
from conformance.outcome import Outcome, State
from conformance.report.deviations import STRICTER_CASES, Deviation, harmless_checks
from conformance.strings import counted
from conformance.trace.invariants import INVARIANTS

INCOMPLETE: Final = "incomplete"
HELD: Final = "held"
NOT_TESTED: Final = "not tested"
_UNFINISHED: Final = (State.INCOMPLETE, State.HARNESS_ERROR)
_PASSED: Final = (State.PASS, State.XPASS)
_FAILED: Final = (State.FAIL, State.XFAIL, State.NONSTRICT)


@dataclass(frozen=True, slots=True)
class SafetyProperty:
    """A Raft safety property, with the ids of the rules and trace invariants whose violation breaks it."""

    name: str
    statement: str
    rules: tuple[str, ...]
    invariants: tuple[str, ...]


# APPEND-7 is absent because it covers both matching and durability, so breaking it identifies neither.
PROPERTIES: Final = (
    SafetyProperty(
        "election safety",
        "At most one leader is elected in a term (§5.2).",
        rules=("VOTE-1", "VOTE-2", "VOTE-6"),
        invariants=("W1", "W2"),
    ),
    SafetyProperty(
        "election restriction",
        "A server votes only for a candidate whose log is at least as up to date as its own (§5.4.1).",
        rules=("VOTE-3",),
        invariants=("W8",),
    ),
    SafetyProperty(
        "log matching",
        "Logs that have an entry with the same index and term are identical up to that entry (§5.3).",
        rules=("APPEND-2", "APPEND-3", "APPEND-4", "LEADER-3"),
        invariants=("W4", "W5"),
    ),
    SafetyProperty(
        "state machine safety",
        "Committed entries are final, and all servers apply the same entry at each index (§5.4.3).",
        rules=("APPEND-5", "COMMIT-1", "COMMIT-2", "COMMIT-3"),
        invariants=("W6", "W7", "W11"),
    ),
    SafetyProperty(
        "persistence",
        "A server keeps its term, its vote and its acknowledged entries, even after a crash (Figure 2).",
        rules=("TERM-4", "VOTE-4", "SNAP-4", "SNAP-14", "PERSIST-1", "PERSIST-2", "PERSIST-6", "PERSIST-7"),
        invariants=("W3", "W9"),
    ),
)


def _for_summary(subject: Property) -> SafetyProperty:
    return SafetyProperty(
        subject.name, f"{subject.statement.capitalize()}.", rules=(subject.rule,), invariants=()
    )


LIBRARY_PROPERTIES: Final = tuple(_for_summary(each) for each in SAFETY_PROPERTIES)
"""The properties in the summary of the `library` profile, which checks each one directly."""


@dataclass(frozen=True, slots=True)
class Assessment:
    """What a run showed about one safety property. Each case id is in at most one list."""

    subject: SafetyProperty
    passed: list[str]
    """The ids of the safety and durability cases that cite one of the property's rules and passed."""
    broken: list[str]
    """The ids of the cases that proved the property broken, whatever they were meant to test."""
    suspected: list[str]
    """The ids of the failed cases in which one of the property's rules is a possible but unproven cause."""
    incomplete: list[str]
    """The ids of the cases that would have tested the property, but that the suite could not run in full."""
    held: list[str]
    """The ids of the `library` cases in which the property held until another failure stopped the search."""
    held_trials: int
    """The number of trials that the property passed in cases that stopped early."""

    @property
    def tested(self) -> int:
        """The number of cases that tested the property."""
        return len(self.passed) + len(self.broken) + len(self.suspected)

    @property
    def verdict(self) -> str:
        """The property's overall result: FAIL, INCONCLUSIVE, "incomplete", PASS, "held" or "not tested"."""
        if self.broken:
            return State.FAIL
        if self.suspected:
            return State.INCONCLUSIVE
        if self.incomplete:
            return INCOMPLETE
        if self.passed:
            return State.PASS
        if self.held:
            return HELD
        return NOT_TESTED


def describe_held(trials: int) -> str:
    """Return the phrase that follows "held" for a property that passed `trials` trials before a failure."""
    return (
        f"for {counted(trials, 'trial')} before the search stopped"
        if trials
        else "until the first trial failed"
    )


def assess(cases: Mapping[str, Case], outcomes: Sequence[Outcome]) -> list[Assessment]:
    """Return an assessment of each safety property, given all cases by id and the outcomes of a run.

    The list is empty for the store profile, which cannot observe Raft.
    """
    if all(cases[outcome.case].profile == "store" for outcome in outcomes):
        return []
    if all(cases[outcome.case].profile == "library" for outcome in outcomes):
        # Reads are optional, and a library may drop them. A case in which it answered none proves nothing.
        with_reads = [each for each in outcomes if each.answered_reads or LINEARIZABLE_READS.rule in each.rules]
        reads = _assess(_for_summary(LINEARIZABLE_READS), cases, with_reads)
        return [*(_assess(subject, cases, outcomes) for subject in LIBRARY_PROPERTIES), reads]
    return [_assess(subject, cases, outcomes) for subject in PROPERTIES]


def find_deviations(outcomes: Sequence[Outcome]) -> list[Deviation]:
    """Return the failed cases that break only requirements stricter than Raft, sorted by case id.

    A failure is omitted if it also breaks another rule or invariant, or may break a safety property.
    """
    found: dict[str, Deviation] = {}
    for outcome in outcomes:
        if outcome.state not in _FAILED or outcome.setup_step:
            continue
        harmless = harmless_checks(outcome)
        if not harmless or not harmless.keys() >= {*outcome.rules, *outcome.invariants}:
            continue
        if any(_may_break(subject, outcome) for subject in PROPERTIES):
            continue
        rules = tuple(rule for rule in (*outcome.rules, *outcome.candidates) if rule in harmless)
        reason = " ".join(dict.fromkeys(harmless.values()))
        found.setdefault(outcome.case, Deviation(outcome.case, rules, reason))
    return [found[case] for case in sorted(found)]


def _assess(subject: SafetyProperty, cases: Mapping[str, Case], outcomes: Sequence[Outcome]) -> Assessment:
    passed: set[str] = set()
    broken: set[str] = set()
    suspected: set[str] = set()
    incomplete: set[str] = set()
    held: set[str] = set()
    held_trials = 0
    for outcome in outcomes:
        if outcome.state in _PASSED and _tests(subject, cases[outcome.case]):
            passed.add(outcome.case)
        elif outcome.state in _UNFINISHED and _would_test(subject, cases[outcome.case]):
            incomplete.add(outcome.case)
            held_trials += outcome.safe_trials
        elif outcome.state in _FAILED:
            if _breaks(subject, outcome):
                broken.add(outcome.case)
            elif _may_break(subject, outcome):
                suspected.add(outcome.case)
            elif cases[outcome.case].profile == "library" and _tests(subject, cases[outcome.case]):
                held.add(outcome.case)
                held_trials += outcome.safe_trials
    # A repeated case counts once, with its worst result.
    suspected -= broken
    incomplete -= broken | suspected
    passed -= broken | suspected | incomplete
    held -= broken | suspected | incomplete | passed
    return Assessment(
        subject,
        sorted(passed),
        sorted(broken),
        sorted(suspected),
        sorted(incomplete),
        sorted(held),
        held_trials,
    )


def _tests(subject: SafetyProperty, case: Case) -> bool:
    """Return whether passing a case is evidence that the property holds.

    Citing a rule is not enough: a node that grants every vote passes the liveness cases for the voting rules.
    """
    if case.id in STRICTER_CASES:
        return False
    return case.harm in (Harm.SAFETY, Harm.DURABILITY) and not set(subject.rules).isdisjoint(case.rules)


def _would_test(subject: SafetyProperty, case: Case) -> bool:
    """Return whether the property lacks evidence if this machine cannot run a case in full.

    The power cuts of every `model` case test persistence (PERSIST-2), whichever rules the case cites.
    """
    return _tests(subject, case) or (case.group == "model" and "PERSIST-2" in subject.rules)


def _breaks(subject: SafetyProperty, outcome: Outcome) -> bool:
    """Return whether a failed outcome proves behavior that can break the property in correct Raft."""
    harmless = harmless_checks(outcome).keys()
    if set(subject.invariants).intersection(outcome.invariants) - harmless:
        return True
    rules = set(subject.rules) - harmless - set(outcome.unproven)
    if outcome.rules:
        return not _proven_rules(outcome).isdisjoint(rules)
    # A wrong answer is proof if every rule that could explain it belongs to the property. Silence never is.
    is_wrong_answer = outcome.end > outcome.start
    if outcome.setup_step or not is_wrong_answer:
        return False
    return set(outcome.candidates) <= set(subject.rules) and not rules.isdisjoint(outcome.candidates)


def _may_break(subject: SafetyProperty, outcome: Outcome) -> bool:
    """Return whether one of the property's rules is a possible cause of a failed outcome."""
    blamed = {*outcome.rules, *outcome.candidates} - harmless_checks(outcome).keys()
    return not outcome.setup_step and not blamed.isdisjoint(subject.rules)


def _proven_rules(outcome: Outcome) -> set[str]:
    """Return an outcome's broken rules, without those that its invariant lists only as alternative causes."""
    rules = set(outcome.rules)
    if outcome.invariant:
        _, alternatives = INVARIANTS[outcome.invariant]
        if len(alternatives) > 1 and rules.issuperset(alternatives):
            return rules.difference(alternatives)
    return rules
