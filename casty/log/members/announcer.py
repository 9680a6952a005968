"""`Announcer` tells the other nodes what has changed on this one since the handshake."""

from __future__ import annotations

from typing import NamedTuple

from casty.log.members.identity import ClusterIdentity
from casty.log.members.schemas import MemberSchemas
from casty.log.members.stale_data_guard import StaleDataGuard
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.raft.types import ClusterId, NodeId
from casty.wire.messages import Peers


class Announced(NamedTuple):
    """What the other nodes know from this one."""

    cluster_id: ClusterId | None = None
    leader: NodeId | None = None
    commands: bytes | None = None


class Announcer:
    """Sends a PEER_LIST whenever this node's cluster id, leader, schema or data revision changes."""

    def __init__(
        self,
        node: Node,
        mesh: Mesh,
        cluster: ClusterIdentity,
        stale_data: StaleDataGuard,
        compatibility: MemberSchemas,
    ) -> None:
        self._node = node
        self._mesh = mesh
        self._cluster = cluster
        self._stale_data = stale_data
        self._compatibility = compatibility
        self._announced = Announced()
        node.on_tick(self.announce)

    def start(self) -> None:
        """Treats the current schema as announced, because every new connection begins with it."""
        self._announced = Announced(commands=self._cluster.readable_commands)

    def announce(self) -> None:
        """Sends the revision of this node's data directory (spec PEER-11), the id of its cluster (PEER-20), the
        leader (PEER-15) and the commands that it can read (PEER-16), if one of them has changed.

        One connection to each node is enough for the revision and the leader. The cluster id and the commands
        go on all, because they must arrive before later frames there.
        """
        revision, before = self._stale_data.revision, self._announced
        is_new = revision is not None and self._stale_data.detector.is_new(revision)
        now = self._announced = Announced(
            self._cluster.cluster_id, self._cluster.followed, self._cluster.readable_commands
        )
        if now == before and not is_new:
            return
        is_for_all = (now.cluster_id, now.commands) != (before.cluster_id, before.commands)
        commands = now.commands if now.commands != before.commands else None
        me = self._node.identity.node_id
        frame = self._node.wire.encode(Peers(me, (), revision, now.cluster_id, now.leader, commands))
        connections = [connection for connection in self._mesh.routes.all() if connection.is_open]
        for connection in connections if is_for_all else {each.node_id: each for each in connections}.values():
            connection.send(frame)

    def announce_cluster(self) -> NodeId | None:
        """Announces a new cluster id before the first request of that cluster (spec PEER-20).

        Returns the leader that was announced before, for `announce_leader`.
        """
        before = self._announced
        if before.cluster_id is None and self._cluster.cluster_id is not None:
            self.announce()
        return before.leader

    def announce_leader(self, before: NodeId | None) -> None:
        """Tells the peers and the observers if the leader has changed."""
        if self._cluster.followed != before:
            self.announce()
            self._cluster.notify_leader_observers()

    def on_schema_changed(self) -> None:
        """Tells the others that this node can read other commands than before."""
        self._compatibility.renew()
        if self._node.is_started:
            self._node.loop.call_soon(self.announce)  # several changes together
