"""The events of a cluster: what changes there, as one node sees it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class NodeUp:
    """This node has a connection with another one. It can send messages to it."""

    node_id: str


@dataclass(frozen=True, slots=True)
class NodeLeaving:
    """That node is shutting down. Its actors finish their work, and then the connection ends."""

    node_id: str


@dataclass(frozen=True, slots=True)
class NodeDown:
    """The last connection with that node was lost. The node may still live."""

    node_id: str


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """This node knows another leader; None if it knows none."""

    node_id: str | None


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The cluster has other members. All are node ids."""

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReadinessChanged:
    """Whether this node has become ready since it knows its present leader, as `wait_ready()` defines it.

    It is not ready while it knows no leader. A node that is no member is never ready.
    """

    is_ready: bool


type ClusterEvent = NodeUp | NodeLeaving | NodeDown | LeaderChanged | MembersChanged | ReadinessChanged


class View(NamedTuple):
    """What the events are about, at one moment."""

    nodes: frozenset[str] = frozenset()
    leaving: frozenset[str] = frozenset()
    leader: str | None = None
    members: MembersChanged = MembersChanged(())
    is_ready: bool = False


def changes(before: View, now: View) -> Iterator[ClusterEvent]:
    """The events that lead from one view to the next."""
    yield from map(NodeDown, sorted(before.nodes - now.nodes))
    yield from map(NodeUp, sorted(now.nodes - before.nodes))
    yield from map(NodeLeaving, sorted(now.leaving - before.leaving))
    if now.members != before.members:
        yield now.members
    if now.leader != before.leader:
        yield LeaderChanged(now.leader)
    if now.is_ready != before.is_ready:
        yield ReadinessChanged(now.is_ready)
