"""Plant mistakes in the apply callback among faults, and compare what the members serve with a model."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(20)
@pytest.mark.slow_except("0", "1", "2", "3")
def test_a_mistake_halts_the_callback_and_corrupts_nothing(seed: int) -> None:
    """[COMMIT-9], [COMMIT-11]: No member serves or saves another state, and no correct program halts."""
    check_seed("tests.simulation.log_mistakes", seed)
