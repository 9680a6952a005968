"""The suite's table is whole: every rule that can be tested and every case has a planted bug."""

from __future__ import annotations

from collections import Counter
from typing import Final

from conformance._rules import RULES
from conformance.case import Layer, Level, load
from conformance.suite import traceability
from tests.mutants.killed import FILE, Row, document, expected
from tests.mutants.planting import Edit
from tests.mutants.table import SUITE, Mutant, broken
from tests.mutants.table import load as load_mutants

MUTANTS: Final = load_mutants(SUITE)
HARMFUL: Final = [mutant for mutant in MUTANTS if mutant.killed_by]
BENIGN: Final = [mutant for mutant in MUTANTS if not mutant.killed_by]


def test_every_must_that_can_be_tested_is_broken_by_three_mutants() -> None:
    cases = load()
    musts = {rule.id for rule in RULES.values() if rule.level == "MUST"} - traceability.excuses().keys()
    counts = Counter(rule for mutant in HARMFUL for rule in broken(mutant, cases))
    assert {rule: counts[rule] for rule in musts if counts[rule] < 3} == {}


def test_every_case_is_seen_to_fail() -> None:
    """A case that no mutant names may be one that cannot fail. There is no exception, and none is foreseen."""
    named = {id for mutant in HARMFUL for id in mutant.killed_by}
    assert sorted(load().keys() - named) == []


def test_a_mutant_breaks_only_rules_of_the_cases_that_find_it() -> None:
    cases = load()
    for mutant in HARMFUL:
        assert set(mutant.killed_by) <= cases.keys(), mutant.name
        cited = {rule for id in mutant.killed_by for rule in cases[id].rules}
        assert set(mutant.rules) <= cited, mutant.name


def test_a_benign_mutant_leaves_out_no_more_than_what_a_should_asks_for() -> None:
    cases = load()
    assert len(BENIGN) >= 2
    for mutant in BENIGN:
        assert mutant.rules == (), mutant.name
        for case in map(cases.__getitem__, mutant.nonstrict):
            assert (case.level, case.layer) == (Level.STRICT, Layer.SCRIPTED), mutant.name
    assert not any(mutant.nonstrict for mutant in HARMFUL)


def test_the_table_tells_what_changed_what_broke_and_who_survived() -> None:
    found = Mutant("found", (Edit("found", "raft.quorum:f", "a | b", "replace", ""),), (), ("E-02", "P-01"))
    edits = (
        Edit("missed", "raft.log:Log.f", "x = 1", "replace", "x = 2\ny = x"),
        Edit("missed", "wire:f", "old", "after", "new"),
    )
    missed = Mutant("missed", edits, ("ELECT-3",), ("E-06", "E-10"))
    text = document([Row(found, ("E-02", "P-01")), Row(missed, ("E-10",))], load())
    assert text.splitlines()[6:] == [
        "| mutant | change | rules broken | killed by |",
        "|---|---|---|---|",
        "| found | raft.quorum:f: without `a \\| b` | VOTE-2, PERSIST-1 | E-02, P-01 |",
        "| missed | raft.log:Log.f: `x = 1` → `x = 2 y = x`; wire:f: `new` after `old` | ELECT-3 | E-10 |",
        "",
        "## Survivors",
        "",
        "- missed, which E-06 did not find",
    ]


def test_the_committed_table_names_every_mutant_and_no_survivor() -> None:
    command = f"python -m tests.mutants --table tests/mutants/{FILE.name}"
    assert FILE.read_text(encoding="utf-8") == expected(), command
