"""Cluster events, as yielded by `DistributedActorSystem.events`."""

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
    """A peer has connected and can now receive messages from this node.

    Args:
        node_id: The peer's id.
    """

    node_id: str


@dataclass(frozen=True, slots=True)
class NodeLeaving:
    """A peer is shutting down gracefully, and will disconnect once its actors have finished.

    Args:
        node_id: The peer's id.
    """

    node_id: str


@dataclass(frozen=True, slots=True)
class NodeDown:
    """The last connection to a peer was lost. The peer may still be running.

    Args:
        node_id: The peer's id.
    """

    node_id: str


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """This node has learned of a new leader, or has lost the previous one.

    Args:
        node_id: The leader's id, or `None` if no leader is known.
    """

    node_id: str | None


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The cluster's membership has changed.

    Args:
        voters: Node ids of the voting members.
        learners: Node ids of the members that replicate the log without voting.
    """

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReadinessChanged:
    """This node has become ready, as defined by `wait_ready()`, or is no longer ready.

    Args:
        is_ready: Whether the node has become ready under the current leader. Always `False` while no leader
            is known, on a non-member node, and on a member that has been removed.
    """

    is_ready: bool


type ClusterEvent = NodeUp | NodeLeaving | NodeDown | LeaderChanged | MembersChanged | ReadinessChanged
"""Any event yielded by `DistributedActorSystem.events`."""
