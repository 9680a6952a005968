"""Tests that the Raft simulator kills a few quick mutants. `tools/simulate.py core --mutants` runs them all."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutants.simulator import SEEDS_MAX, TOOLS, try_mutant
from tests.mutants.table import SIMULATOR, Mutant, load, record_seeds
from tests.support import SEEDS_FACTOR

QUICK = (
    "votes twice in a term",
    "forms with a majority",
    "acknowledges before it is durable",
    "a leader counts itself before that is durable",
    "commits with one server too few",
    "says installed before that is durable",
    "heartbeats do not restart the timer",
    "locks a list after a majority's pre-vote",
    "sends no out-of-band heartbeats",
    "resends a large chunk that is still in flight",
    "never abandons a pre-vote round",
)
SLOWER = ("acknowledgements of learners count", "takes a durable term back")
CHOSEN = (*QUICK, *SLOWER) if SEEDS_FACTOR > 1 else QUICK
MUTANTS = {mutant.name: mutant for mutant in load(SIMULATOR)}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [MUTANTS[name] for name in CHOSEN], ids=CHOSEN)
def test_raft_simulator_detects_the_injected_bug(mutant: Mutant) -> None:
    assert try_mutant(mutant, range(20)).seed is not None


def test_every_mutant_is_killed_within_the_seed_limit() -> None:
    """No seed count that `--mutants` has recorded in the tables exceeds `SEEDS_MAX`."""
    needed = {
        mutant.name: mutant.seeds for table in TOOLS for mutant in load(table) if mutant.seeds is not None
    }
    assert needed
    assert {name: seeds for name, seeds in needed.items() if seeds > SEEDS_MAX} == {}


def test_recording_a_mutants_seed_count_replaces_the_previous_one(tmp_path: Path) -> None:
    table = tmp_path / "table.toml"
    table.write_text(SIMULATOR.read_text(encoding="utf-8"), encoding="utf-8")
    before = load(table)
    for mutant in (before[0], before[-1]):
        record_seeds(table, mutant.name, 123)
        record_seeds(table, mutant.name, 77)
    after = load(table)
    assert [mutant.edits for mutant in after] == [mutant.edits for mutant in before]
    changed = [mutant.name for mutant in after if mutant.seeds == 77]
    assert changed == [before[0].name, before[-1].name]
