"""Exhaustive searches of cluster formation under every order of events, within small bounds.

With `CASTY_TEST_SEEDS=6`, as in CI, the searches go deeper. To try other bounds, pass the fields of `Bounds` as
arguments: ``python -m tests.simulation.core.exhaustive 3 1 1 1``.
"""

import pytest

from casty.network.joining import NewMember
from tests.simulation.core.exhaustive import Bounds, Search
from tests.simulation.core.exhaustive_joining import JoiningSearch, Layout
from tests.simulation.core.violation import Violation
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


WIPED_FOUNDERS = Layout("abc", old="abc", seeds="ab", wipeable="abc")
LATE_NODES = Layout("abc", old="a", seeds="abc", wipeable="abc")
REUSED_ADDRESSES = Layout("abcd", old="cd", seeds="ab", wipeable="ab")


@pytest.mark.slow
@pytest.mark.parametrize("layout", [WIPED_FOUNDERS, LATE_NODES, REUSED_ADDRESSES], ids=str)
def test_no_order_of_hellos_power_cuts_and_wipes_joins_or_doubles_the_wrong_cluster(layout: Layout) -> None:
    """HELLO-20, FORM-16."""
    search = JoiningSearch(layout, NewMember())
    search.run()
    assert search.states > 40
    assert search.founded > 0


@pytest.mark.parametrize(
    ("search", "problem"),
    [
        (JoiningSearch(WIPED_FOUNDERS, NewMember(), keeps_met=False), "a member that a founder has met"),
        (JoiningSearch(LATE_NODES, NewMember(join_only=True)), "a seed that has the log"),
        (JoiningSearch(REUSED_ADDRESSES, NewMember(join_only=True)), "its seeds do not lead to"),
    ],
    ids=["without the file met", "without rule 3", "without rule 2"],
)
def test_the_search_finds_what_each_rule_prevents(search: JoiningSearch, problem: str) -> None:
    """`join_only` lifts both rules. A real node then never forms a cluster, but one in the search does."""
    with pytest.raises(Violation, match=problem):
        search.run()
