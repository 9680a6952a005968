"""`Member`: one server of the cluster, as a node sees it."""

from __future__ import annotations

from typing import Literal, NamedTuple

from casty.cluster.connections import Connections
from casty.cluster.node import Node
from casty.raft.node import Raft
from casty.raft.types import ServerId

type MemberRole = Literal["voter", "incoming", "outgoing", "learner", "newcomer"]


class Member(NamedTuple):
    """One server of the cluster. The leader knows more about the others than they know about each other."""

    node_id: str
    role: MemberRole
    """A `voter` decides about leaders and commits. While a change is joint (paper §6), an `incoming` one
    counts only among the new voters, and an `outgoing` one only among the old. A `learner` has a copy of the
    log. So has a `newcomer`, which is about to become a voter."""
    store_id: bytes
    """Identifies its data directory. A node with another one is not this member (spec FORM-1)."""
    address: str | None
    """Where it can be reached, as host:port; None if this node does not know."""
    is_connected: bool
    match: int | None = None
    """The last log index that is durable there. None if this node does not know."""
    lag: int | None = None
    """The committed entries that it still lacks. None if this node does not know."""
    silent: float | None = None
    """The seconds since its last answer to the leader. None if this node does not lead, and for itself."""


def members_of(raft: Raft, node: Node, connections: Connections) -> tuple[Member, ...]:
    """The members that the configuration in force names, sorted by role and node id."""
    configuration = raft.configuration
    if configuration is None:
        return ()
    addresses = dict(connections.address_book.known()) | {raft.me.node_id: node.advertise}
    here = {link.server for link in connections.links.all() if link.is_open} | {raft.me}
    progress = {follower.server: follower for follower in raft.followers()}

    def member(server: ServerId, role: MemberRole) -> Member:
        address, follower = addresses.get(server.node_id), progress.get(server)
        where = str(address) if address is not None else None
        match = follower.match if follower is not None else None
        if server == raft.me:
            match = raft.status().durable_index
        lag = max(0, raft.leader_commit - match) if match is not None else None
        silent = follower.silent / 1000 if follower is not None else None
        return Member(server.node_id, role, server.store_id, where, server in here, match, lag, silent)

    new, old = configuration.voters, configuration.outgoing or configuration.voters
    return (
        *(member(server, "voter") for server in new if server in old),
        *(member(server, "incoming") for server in new if server not in old),
        *(member(server, "outgoing") for server in old if server not in new),
        *(member(server, "learner") for server in configuration.learners),
        *(member(server, "newcomer") for server in configuration.newcomers),
    )
