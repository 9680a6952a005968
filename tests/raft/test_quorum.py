"""Quorums, compared with a second implementation that only counts."""

from itertools import combinations, product

import pytest

from casty.raft.quorum import all_of, majority, quorum_of
from casty.raft.types import Index, ServerId
from tests.raft.shorthand import N1, N2, N3, N4, N5, configuration, members


@pytest.mark.parametrize("size", range(1, 10))
def test_any_two_majorities_share_a_server(size: int) -> None:
    """[COMMIT-1] [VOTE-6] At most one candidate can win an election, because any two majorities overlap (Raft
    paper, §5.2).
    """
    groups = list(combinations(range(size), majority(size)))
    assert all(set(one) & set(other) for one in groups for other in groups)


@pytest.mark.parametrize("size", range(2, 10))
def test_majority_is_the_smallest_size_that_guarantees_overlap(size: int) -> None:
    """[COMMIT-1] Two groups that are each one server short of a majority can be disjoint."""
    groups = list(combinations(range(size), majority(size) - 1))
    assert any(not set(one) & set(other) for one in groups for other in groups)


def reached_by_counting(values: tuple[int, ...]) -> int:
    """Return the largest number that more than half of `values` reach, computed by brute force."""
    return max(n for n in range(max(values) + 1) if 2 * sum(value >= n for value in values) > len(values))


@pytest.mark.parametrize("size", range(1, 7))
def test_quorum_index_is_correct_for_all_small_clusters(size: int) -> None:
    """[COMMIT-1] The quorum index is the highest N for which a majority of the match indexes is at least N
    (Raft paper, Figure 2, Leaders).
    """
    cases = list(product(range(4), repeat=size))
    quorum = quorum_of(configuration(size))
    voters = members(size)
    found = [quorum.highest_replicated(dict(zip(voters, map(Index, case), strict=True))) for case in cases]
    assert found == [reached_by_counting(case) for case in cases]


@pytest.mark.parametrize("size", range(1, 7))
def test_a_quorum_is_reached_by_exactly_as_many_voters_as_it_needs(size: int) -> None:
    """[VOTE-6] [FORM-3] A quorum is a majority of the voters, or all of them during cluster formation."""
    voters = members(size)
    for count in range(size + 1):
        granted = set(voters[:count])
        assert quorum_of(configuration(size)).reached(granted) is (2 * count > size)
        assert all_of(voters).reached(granted) is (count == size)


def test_only_voters_count() -> None:
    """[MEMBERS-3] The votes and acknowledgments of learners and newcomers do not count toward a quorum."""
    quorum = quorum_of(configuration(3, learners=(N4,), newcomers=(N5,)))
    assert not quorum.reached({N1, N4, N5})
    assert quorum.highest_replicated({N1: Index(5), N4: Index(5), N5: Index(5)}) == 0


@pytest.mark.parametrize(
    ("voters", "outgoing"),
    [((N1, N2, N3), (N1, N2)), ((N1,), (N1, N2, N3)), ((N4, N5), (N1, N2, N3)), (members(4), members(3))],
    ids=["add one", "to one", "all others", "to four"],
)
def test_a_joint_quorum_is_a_majority_of_both_lists(
    voters: tuple[ServerId, ...], outgoing: tuple[ServerId, ...]
) -> None:
    """[MEMBERS-3] Elections and commits under a joint configuration need separate majorities of the old and new
    voters (Raft paper, §6).
    """
    quorum = quorum_of(configuration(servers=voters, outgoing=outgoing))
    for granted in (set(some) for size in range(6) for some in combinations(members(5), size)):
        both = all(2 * len(granted & set(group)) > len(group) for group in (voters, outgoing))
        match = {server: Index(7 if server in granted else 4) for server in members(5)}
        assert (quorum.reached(granted), quorum.highest_replicated(match)) == (both, 7 if both else 4)


def test_formation_requires_every_server() -> None:
    """[FORM-3]"""
    assert not all_of(members(3)).reached({N1, N2, N4, N5})
