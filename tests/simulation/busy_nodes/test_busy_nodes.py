"""Put random bursts of calls on nodes whose handlers block, and account for every message."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(10)
@pytest.mark.slow_except("0", "3", "7", "9")
def test_a_busy_node_is_slow_but_loses_nothing(seed: int) -> None:
    """[ACTOR-4], PEER-9: Handlers of up to 400 ms close no connection, and lose no message."""
    check_seed("tests.simulation.busy_nodes", seed)


@pytest.mark.extended
@seeds(10)
@pytest.mark.slow_except("0", "1", "2", "3")
def test_graphs_of_bounded_actors_neither_stall_nor_lose_a_send(seed: int) -> None:
    """[ACTOR-5] [ACTOR-112] SHARD-9: That also holds for cycles, and while nodes restart gracefully."""
    check_seed("tests.simulation.busy_nodes.graphs", seed)
