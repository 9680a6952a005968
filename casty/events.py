"""The events of a cluster, which `DistributedActorSystem.events` yields."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = [
    "ClusterEvent",
    "LeaderChanged",
    "MembersChanged",
    "NodeDown",
    "NodeLeaving",
    "NodeUp",
    "ReadinessChanged",
]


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
"""What `DistributedActorSystem.events` yields."""
