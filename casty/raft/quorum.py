"""`Quorum`: which servers vote, and how many of them must agree."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from casty.raft.types import Configuration, Index, Members, ServerId


def majority(size: int) -> int:
    """The smallest number of `size` servers for which any two groups of that many have a server in common."""
    return size // 2 + 1


class Group(NamedTuple):
    """Any `needed` of the `voters`."""

    voters: Members
    needed: int


class Quorum(NamedTuple):
    """Enough servers of each group. Other servers, such as learners, do not count.

    There are two groups while the members change (thesis §4.3), otherwise one.
    """

    groups: tuple[Group, ...]

    @property
    def voters(self) -> frozenset[ServerId]:
        """The servers of all groups."""
        return frozenset(voter for group in self.groups for voter in group.voters)

    def reached(self, granted: AbstractSet[ServerId]) -> bool:
        """Whether these servers are enough."""
        return all(sum(voter in granted for voter in voters) >= needed for voters, needed in self.groups)

    def committed(self, match: Mapping[ServerId, Index]) -> Index:
        """The highest index that a quorum has, if each server has its log up to `match`; 0 if it has none."""
        none = Index(0)
        reached = [  # lists, because a leader asks this for each response
            sorted([match.get(voter, none) for voter in voters], reverse=True)[needed - 1]
            for voters, needed in self.groups
        ]
        return min(reached)

    def __str__(self) -> str:
        return " and ".join(f"{needed} of {len(voters)}" for voters, needed in self.groups)


def quorum_of(configuration: Configuration) -> Quorum:
    """A majority of the voters and, during a change, also of the outgoing ones (spec MEMBERS-3)."""
    lists = [configuration.voters, *([configuration.outgoing] if configuration.outgoing else [])]
    return Quorum(tuple(Group(voters, majority(len(voters))) for voters in lists))


def all_of(voters: Members) -> Quorum:
    """What the first election of a cluster needs (spec FORM-3)."""
    return Quorum((Group(voters, len(voters)),))
