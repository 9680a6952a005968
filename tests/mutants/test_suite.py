"""Tests that the tables have a mutant for every testable rule and for every conformance case."""

from typing import Final

from conformance._rules import RULES
from conformance.case import Layer
from conformance.cases import load
from conformance.levels import Level
from conformance.suite import traceability
from tests.mutants.table import JAVASCRIPT, SUITE, TUTORIAL, broken_rules
from tests.mutants.table import load as load_mutants

MUTANTS: Final = [*load_mutants(SUITE), *load_mutants(TUTORIAL)]
HARMFUL: Final = [mutant for mutant in MUTANTS if mutant.killed_by]
BENIGN: Final = [mutant for mutant in MUTANTS if not mutant.killed_by]


def test_every_testable_must_rule_is_violated_by_some_mutant() -> None:
    """Every MUST of the protocol has a mutant. Faulty stores and libraries test the other two profiles."""
    cases = load()
    musts = {
        rule.id
        for rule in RULES.values()
        if rule.level == "MUST" and not rule.place.startswith(("spec/store.md", "spec/library.md"))
    }
    musts -= traceability.untestable_reasons().keys()
    assert musts and musts <= {rule for mutant in HARMFUL for rule in broken_rules(mutant, cases)}


def test_every_protocol_case_kills_a_mutant() -> None:
    """Every protocol case kills a mutant, which proves that it can fail. Store cases use faulty
    stores instead.
    """
    named = {id for mutant in (*HARMFUL, *load_mutants(JAVASCRIPT)) for id in mutant.killed_by}
    cases = {id for id, case in load().items() if case.profile == "protocol"}
    assert cases
    assert sorted(cases - named) == []


def test_rules_that_a_mutant_breaks_are_cited_by_the_cases_that_kill_it() -> None:
    cases = load()
    assert any(mutant.rules for mutant in HARMFUL)
    for mutant in HARMFUL:
        assert set(mutant.killed_by) <= cases.keys(), mutant.name
        cited = {rule for id in mutant.killed_by for rule in cases[id].rules}
        assert set(mutant.rules) <= cited, mutant.name


def test_cases_of_the_level_raft_kill_the_mutants_of_the_javascript_node() -> None:
    cases = load()
    for mutant in load_mutants(JAVASCRIPT):
        assert {cases[id].level for id in mutant.killed_by} <= {Level.RAFT}, mutant.name


def test_benign_mutants_are_exempt_only_from_strict_scripted_cases() -> None:
    cases = load()
    assert len(BENIGN) >= 2
    assert any(mutant.nonstrict for mutant in BENIGN)
    for mutant in BENIGN:
        assert mutant.rules == (), mutant.name
        for case in map(cases.__getitem__, mutant.nonstrict):
            assert (case.level, case.layer) == (Level.STRICT, Layer.SCRIPTED), mutant.name
    assert not any(mutant.nonstrict for mutant in HARMFUL)
