"""Restart, freeze and partition nodes at random, and accept no loss that a fault does not explain."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(10)
@pytest.mark.slow_except("0", "1")
def test_running_nodes_that_can_reach_each_other_do_talk(seed: int) -> None:
    """[ACTOR-136] A node can message a peer from which it has heard, or which its seed knew when it started.

    [ACTOR-137] All running nodes can message each other within 45 s of the last fault.

    Once the members that a non-member can reach agree on a leader, it follows that leader within a second.
    """
    check_seed("tests.simulation.connections", seed)
