"""`Quorum`: which servers vote, and how many of them must agree."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from casty.raft.types import Configuration, Index, Members, ServerId


def majority(size: int) -> int:
    """Return how many servers form a majority in a group of `size` servers.

    Any two majorities share a server. Half would not do: four servers could split into two pairs, and each
    pair could elect a leader.
    """
    return size // 2 + 1


class Group(NamedTuple):
    """A set of voters, of which at least `needed` must agree."""

    voters: Members
    needed: int


class Quorum(NamedTuple):
    """A requirement that enough voters in every group agree. Learners and other servers do not count.

    There are two groups during joint consensus (thesis §4.3), and one otherwise.
    """

    groups: tuple[Group, ...]

    @property
    def voters(self) -> frozenset[ServerId]:
        """All servers whose votes count toward this quorum."""
        return frozenset(voter for group in self.groups for voter in group.voters)

    def reached(self, granted: AbstractSet[ServerId]) -> bool:
        """Return whether the servers in `granted` form a quorum."""
        return all(sum(voter in granted for voter in voters) >= needed for voters, needed in self.groups)

    def highest_replicated(self, match: Mapping[ServerId, Index]) -> Index:
        """Return the highest index replicated on a quorum. Servers missing from `match` count as index 0."""
        none = Index(0)
        reached = [  # lists are faster than generators, and this runs for every response
            sorted([match.get(voter, none) for voter in voters], reverse=True)[needed - 1]
            for voters, needed in self.groups
        ]
        return min(reached)

    def __str__(self) -> str:
        return " and ".join(f"{needed} of {len(voters)}" for voters, needed in self.groups)


def quorum_of(configuration: Configuration) -> Quorum:
    """Return a quorum that needs a majority of the voters, and of any outgoing voters (spec MEMBERS-3)."""
    # Joint consensus needs both majorities (paper §6), because servers learn of a change at different times.
    # While {A, B, C} becomes {C, D, E}, A and B may still use the old configuration, and elect a leader. If a
    # majority of the new voters were enough for the others, D and E could elect a second one in the same term.
    lists = [configuration.voters, *([configuration.outgoing] if configuration.outgoing else [])]
    return Quorum(tuple(Group(voters, majority(len(voters))) for voters in lists))


def all_of(voters: Members) -> Quorum:
    """Return the unanimous quorum that a cluster's first election requires (spec FORM-3).

    Servers may discover different lists of founding members. If a majority were enough, two lists with a
    server in common could each elect a leader without it.
    """
    return Quorum((Group(voters, len(voters)),))
