"""The simulation of whole nodes kills mutants: a few here, all with `tools/simulate.py nodes --mutants`."""

from __future__ import annotations

import pytest

from tests.mutants.simulator import TOOLS, try_mutant
from tests.mutants.table import NODES, Mutant, load

QUICK = {
    "writes without a sync": 5,
    "sends nothing where it cannot dial": 0,
    "leaves the store open": 0,
    "says done when a command is committed and not applied": 0,
}
"""Each with a seed from which on it is found soon."""
MUTANTS = {mutant.name: mutant for mutant in load(NODES)}


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mutant", [MUTANTS[name] for name in QUICK], ids=QUICK)
def test_the_mutant_is_killed(mutant: Mutant) -> None:
    first = QUICK[mutant.name]
    assert try_mutant(mutant, range(first, first + 8), TOOLS[NODES]).seed is not None
