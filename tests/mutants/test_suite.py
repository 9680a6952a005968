"""Tests that `suite.toml` has a mutant for every testable rule and for every conformance case."""

from __future__ import annotations

from typing import Final

from conformance._rules import RULES
from conformance.case import Layer, Level, load
from conformance.suite import traceability
from tests.mutants.table import SUITE, broken_rules
from tests.mutants.table import load as load_mutants

MUTANTS: Final = load_mutants(SUITE)
HARMFUL: Final = [mutant for mutant in MUTANTS if mutant.killed_by]
BENIGN: Final = [mutant for mutant in MUTANTS if not mutant.killed_by]


def test_every_must_that_can_be_tested_is_broken_by_a_mutant() -> None:
    cases = load()
    musts = {
        rule.id
        for rule in RULES.values()
        if rule.level == "MUST" and not rule.place.startswith("spec/store.md")
    }
    musts -= traceability.excuses().keys()
    assert musts and musts <= {rule for mutant in HARMFUL for rule in broken_rules(mutant, cases)}


def test_every_case_is_seen_to_fail() -> None:
    """Every protocol case kills a mutant, which proves that it can fail. Store cases use faulty
    stores instead.
    """
    named = {id for mutant in HARMFUL for id in mutant.killed_by}
    cases = {id for id, case in load().items() if case.profile == "protocol"}
    assert cases
    assert sorted(cases - named) == []


def test_a_mutant_breaks_only_rules_of_the_cases_that_find_it() -> None:
    cases = load()
    assert any(mutant.rules for mutant in HARMFUL)
    for mutant in HARMFUL:
        assert set(mutant.killed_by) <= cases.keys(), mutant.name
        cited = {rule for id in mutant.killed_by for rule in cases[id].rules}
        assert set(mutant.rules) <= cited, mutant.name


def test_a_benign_mutant_leaves_out_no_more_than_what_a_should_asks_for() -> None:
    cases = load()
    assert len(BENIGN) >= 2
    assert any(mutant.nonstrict for mutant in BENIGN)
    for mutant in BENIGN:
        assert mutant.rules == (), mutant.name
        for case in map(cases.__getitem__, mutant.nonstrict):
            assert (case.level, case.layer) == (Level.STRICT, Layer.SCRIPTED), mutant.name
    assert not any(mutant.nonstrict for mutant in HARMFUL)
