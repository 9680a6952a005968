"""Exhaustive searches of cluster formation under every order of events, within small bounds.

With `CASTY_TEST_SEEDS=6`, as in CI, the searches go deeper. To try other bounds, pass the fields of `Bounds` as
arguments: ``python -m tests.simulation.core.exhaustive 3 1 1 1``.
"""

from __future__ import annotations

import pytest

from tests.simulation.core.exhaustive import Bounds, Search
from tests.support import SEEDS_FACTOR

BOUNDS = (
    Bounds(size=2, timeouts=2, crashes=1, lost_disks=1, doubles=1, depth=9),
    Bounds(size=3, timeouts=1),
    Bounds(size=3, timeouts=2, depth=13),
)
DEEPER = (
    Bounds(size=2, timeouts=2, crashes=1, lost_disks=1, doubles=1, depth=10),
    Bounds(size=2, timeouts=2, crashes=1, lost_disks=1, depth=13),
    Bounds(size=2, timeouts=2, doubles=1, depth=11),
    *BOUNDS[1:],
)


@pytest.mark.slow
@pytest.mark.seeds
@pytest.mark.timeout(300)  # ten times the usual duration, to allow for a busy machine
@pytest.mark.parametrize("bounds", DEEPER if SEEDS_FACTOR > 1 else BOUNDS, ids=str)
def test_no_order_of_events_forms_two_clusters(bounds: Bounds) -> None:
    search = Search(bounds)
    search.run()
    assert search.states > 1000
    assert search.founded > 100
