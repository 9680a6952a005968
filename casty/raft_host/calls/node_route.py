"""Routes a node's calls to the cluster leader over the node's peer connections."""

from __future__ import annotations

from collections.abc import Awaitable

from casty.errors import NotExecutedError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.raft.types import ClusterId, NodeId
from casty.raft_host.calls.leader_route import LeaderRoute, describe_unreachable_leader
from casty.raft_host.members.identity import ClusterIdentity
from casty.remote.messaging import RemoteMessaging


class NodeRoute(LeaderRoute):
    """Routes a node's calls to the leader, which may be the node itself."""

    def __init__(self, node: Node, remote: RemoteMessaging, cluster: ClusterIdentity, mesh: Mesh) -> None:
        super().__init__(node)
        self._remote = remote
        self._cluster = cluster
        self._mesh = mesh
        cluster.on_leader(lambda: self.follow(cluster.leader_id))

    @property
    def bound_cluster_id(self) -> ClusterId | None:
        return self._cluster.bound_cluster_id

    def require(self) -> NodeId:
        me = self._endpoint.identity.node_id
        if self._cluster.leader_id == me:
            return me
        return super().require()

    def connection(self) -> Connection:
        leader = self._cluster.leader_id
        if leader is None:
            details = [*self._mesh.refusals.reasons(), *self._cluster.quorum_advice()]
            raise NotExecutedError("; ".join([self._describe_missing_leader(), *details]))
        connection = self._remote.connection_to(leader, MEMBER)
        if connection is None:
            raise NotExecutedError(f"the leader, {leader}, is not connected")
        return connection

    def _describe_missing_leader(self) -> str:
        leader = self._cluster.unreachable_leader
        if leader is None:
            return "no leader is known"
        return describe_unreachable_leader(leader, self._mesh.address_book.address_of(leader))

    def _ask(self, leader: NodeId, actor: str, message: object) -> Awaitable[object]:
        return self._remote.ref(leader, actor, MEMBER).ask(message, timeout=None)
