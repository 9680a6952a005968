"""What a member tells its peers after the hellos, in PEER_LISTs without peers."""

from __future__ import annotations

from typing import Protocol

from casty.cluster.network.mesh import Mesh
from casty.cluster.node.node import Node
from casty.cluster.raft_host.rollback import RollbackDetector
from casty.raft.types import ClusterId, NodeId
from casty.wire.messages import Peers


class Host(Protocol):
    """The part of `RaftHost` that is used here."""

    mesh: Mesh
    rollbacks: RollbackDetector

    @property
    def revision(self) -> int | None: ...
    @property
    def cluster_id(self) -> ClusterId | None: ...
    @property
    def followed(self) -> NodeId | None: ...
    @property
    def readable_commands(self) -> bytes | None: ...


class Announcements:
    """Remembers what the other nodes know from this one, and tells them what has changed."""

    def __init__(self, host: Host, node: Node) -> None:
        self.cluster_id: ClusterId | None = None
        self.leader: NodeId | None = None
        self.commands: bytes | None = None
        self._host = host
        self._node = node

    def announce(self) -> None:
        """Sends the revision of this node's data directory (spec PEER-11), the id of its cluster (PEER-20), the
        leader (PEER-15) and the commands that it can read (PEER-16), if one of them has changed.

        One connection to each node is enough for the revision and the leader. The cluster id and the commands
        go on all, because they must arrive before later frames there.
        """
        host, revision = self._host, self._host.revision
        is_new = revision is not None and host.rollbacks.is_new(revision)
        cluster_id, leader, commands = host.cluster_id, host.followed, host.readable_commands
        is_for_all = (cluster_id, commands) != (self.cluster_id, self.commands)
        if not is_for_all and leader == self.leader and not is_new:
            return
        news = commands if commands != self.commands else None
        self.cluster_id, self.leader, self.commands = cluster_id, leader, commands
        me = self._node.identity.node_id
        frame = self._node.wire.encode(Peers(me, (), revision, cluster_id, leader, news))
        connections = [connection for connection in host.mesh.routes.all() if connection.is_open]
        for connection in (
            connections
            if is_for_all
            else {connection.node_id: connection for connection in connections}.values()
        ):
            connection.send(frame)
