"""Stop nodes and clients gracefully under random traffic, and account for every message."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(10)
@pytest.mark.slow_except("1", "6")
def test_a_graceful_stop_loses_nothing_in_silence(seed: int) -> None:
    """[ACTOR-3], MSG-16: If no process crashes and no link breaks, every accepted message is handled once, or
    an error, a dead letter or a warning reports it. A stop after the traffic has ended warns of nothing.

    [ACTOR-80] A job that has finished runs again only if its worker has said so.
    """
    check_seed("tests.simulation.graceful_stops", seed)
