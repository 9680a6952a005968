"""Run random actor programs in one system and across nodes, and compare what their actors observe."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@seeds(20)
@pytest.mark.slow_except("0", "1", "2")
def test_a_remote_ref_differs_from_a_local_one_only_in_documented_ways(seed: int) -> None:
    """[ACTOR-2] The order of messages, and values, errors, watches and context, are the same across nodes.

    The exceptions are those under "Differences from local actors" in the guide to remote actors.
    """
    check_seed("tests.simulation.remote_refs", seed)
