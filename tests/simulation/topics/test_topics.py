"""Publish and subscribe through faults, and compare what each subscriber got with what was published."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(20)
@pytest.mark.slow_except("0", "1", "2")
def test_each_loss_has_a_gap_and_each_gap_has_a_cause(seed: int) -> None:
    """[TOPIC-1], [TOPIC-2]: Messages keep their order, presence ends up right, and `subscribe` returns."""
    check_seed("tests.simulation.topics", seed)
