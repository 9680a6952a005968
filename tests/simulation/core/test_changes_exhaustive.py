"""Changes of the members, with every partition and every cut that small bounds allow.

`CASTY_TEST_SEEDS=6`, as in CI, searches one move more in the smallest cluster. Other bounds:
``python -m tests.simulation.core.exhaustive_changes 3 1 3 d b`` is for three voters, one server outside, and
three moves, in which the leaders are asked to add d and to remove b.
"""

from __future__ import annotations

import pytest

from tests.simulation.core.exhaustive_changes import Bounds, Search
from tests.support import SEEDS_FACTOR

MORE = int(SEEDS_FACTOR > 1)


@pytest.mark.slow
@pytest.mark.seeds
@pytest.mark.timeout(300)  # ten times what it takes: a loaded machine is no failure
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
    """MEMBERS-3, MEMBERS-8: one leader in a term, and each later leader has what was committed."""
    search = Search(bounds)
    search.run()
    assert search.states > 100
    assert search.changed > 10
