"""Tests that the application simulator kills a few mutants. `tools/simulate.py apps --mutants` runs
them all.
"""

from __future__ import annotations

import pytest

from tests.mutants.simulator import SEEDS_MAX, TOOLS, try_mutant
from tests.mutants.table import APPS, Mutant, load

QUICK = (
    "a client follows any cluster at its seeds",
    "a restored cluster uses old indexes again",
    "a result that cannot be decoded denies its effect",
    "a counter for each actor is its version",
    "messages leave the outbox in any order",
    "no-savepoint",
    "writes without a sync",
    "sends nothing where it cannot dial",
    "leaves the store open",
    "says done when a command is committed and not applied",
    "a follower answers a client without a read barrier",
    "a call queue resumes while calls are in flight",
)
MUTANTS = {mutant.name: mutant for mutant in load(APPS)}


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mutant", [MUTANTS[name] for name in QUICK], ids=QUICK)
def test_application_simulator_detects_the_injected_bug(mutant: Mutant) -> None:
    """The search starts at the seed that last killed the mutant, because each seed takes several seconds."""
    assert mutant.seeds is not None
    last_kill = mutant.seeds - 1  # the table counts the seeds that were needed, and the first seed is 0
    seeds = range(last_kill, SEEDS_MAX)
    assert try_mutant(mutant, seeds, TOOLS[APPS]).seed is not None
