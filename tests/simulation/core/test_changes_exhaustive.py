"""Exhaustive searches of membership changes under every partition, within small bounds.

With `CASTY_TEST_SEEDS=6`, as in CI, the smallest cluster is searched one move deeper. To try other bounds, run
``python -m tests.simulation.core.exhaustive_changes 3 1 3 d b``. This example has three voters, one non-member
and three moves, and asks the leaders to add d and remove b.
"""

import pytest

from tests.simulation.core.exhaustive_changes import Bounds, Search
from tests.support import SEEDS_FACTOR

MORE = int(SEEDS_FACTOR > 1)


@pytest.mark.slow
@pytest.mark.seeds
@pytest.mark.timeout(300)  # ten times the usual duration, to allow for a busy machine
@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(voters=1, outside=1, moves=2 + MORE, add="b"),
        Bounds(voters=2, outside=1, moves=2, add="c", remove="a"),
        Bounds(voters=3, outside=0, moves=2, remove="bc"),
    ],
    ids=str,
)
def test_no_partition_during_a_change_loses_an_entry(bounds: Bounds) -> None:
    """[MEMBERS-3] [MEMBERS-8] Each term has at most one leader, and later leaders have every
    committed entry.
    """
    search = Search(bounds)
    search.run()
    assert search.states > 100
    assert search.changed > 10
