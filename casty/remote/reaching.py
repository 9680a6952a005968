"""Chooses the connection for a node's actor messages, and lets callers wait for one that is about to open."""

import asyncio

from casty.base import _protocol as p
from casty.base.addresses import is_reserved
from casty.base.containers import OrderedSet
from casty.base.futures import resolve
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import ANY_ROLE, Role
from casty.node.node import Node
from casty.node.options import has_default_form
from casty.raft.types import NodeId
from casty.wire.messages import (
    Peers,
)

REACH_SECONDS = 2.0
"""How long a message or an ask waits for a connection that is about to open."""

EXPECTED_SECONDS = 600.0
"""How long a node that a ref has named, but that did not connect, is not waited for again."""


class ActorRoutes(MeshObserver):
    """The connections on which this node sends actor messages, and the callers that wait for one."""

    def __init__(self, node: Node, mesh: Mesh) -> None:
        self.node = node
        self.mesh = mesh
        self.chosen: dict[NodeId, Connection] = {}
        """The cached route to each node, which is reused until the connection closes."""
        self.waiting: dict[NodeId, OrderedSet[asyncio.Future[None]]] = {}
        """The callers that wait for a connection to each node, in call order."""
        self._expected: dict[NodeId, float] = {}
        """The unconnected nodes that received refs have named, and until when each is waited for."""
        mesh.subscribe(self)
        node.on_tick(self._forget_expected)

    def expect(self, node_id: NodeId) -> None:
        """Let calls wait briefly for a node whose ref has just arrived, unless it is connected (ACTOR-136).

        A node that has just started may have reached only its seed, which has passed the ref on.
        """
        is_new = node_id not in self._expected and not self.reaches(node_id, ANY_ROLE)
        if is_new and len(self._expected) < p.PEERS_MAX:
            self._expected[node_id] = self.node.loop.time() + REACH_SECONDS

    def _forget_expected(self) -> None:
        # Forgetting a node at the end of its wait would let a stale ref delay its senders each time it arrives.
        if self._expected:
            oldest = self.node.loop.time() - EXPECTED_SECONDS
            self._expected = {node_id: until for node_id, until in self._expected.items() if until > oldest}

    def reaches(self, node_id: NodeId, role: Role) -> bool:
        """Return whether there is an open connection for actor messages to `node_id` with at least `role`."""
        return self.connection_to(node_id, role) is not None

    def connection_to(self, node_id: NodeId, role: Role) -> Connection | None:
        """Return the open connection for actor messages to `node_id` if it has at least `role`, or None."""
        connection = self.chosen.get(node_id)
        if connection is None or not connection.is_open or connection.role < role:
            connection = self.mesh.routes.to(node_id, "actor", role)
            if connection is not None:
                self.chosen[node_id] = connection
        return connection

    def lacks_role(self, node_id: NodeId, role: Role) -> bool:
        """Return whether a peer is connected under `node_id`, but with a role lower than `role`."""
        return self.reaches(node_id, ANY_ROLE) and not self.reaches(node_id, role)

    def why_unreachable(self, node_id: NodeId, role: Role, address: str) -> str:
        """Explain why a message for the actor at `address` has no connection to a node with at least `role`."""
        if not self.node.start_finished.is_set():
            return f"node {node_id} is not connected, because this node has not started yet"
        if self.lacks_role(node_id, role):
            return f"node {node_id} is not connected: the peer that uses its id lacks the role {role}"
        if has_default_form(node_id) and not is_reserved(address):
            return (
                f"node {node_id} is not connected (if it has restarted on another host or port, its default id "
                "may have changed: look the actor up again, or give the node a fixed node_id)"
            )
        return f"node {node_id} is not connected"

    def is_connecting(self, node_id: NodeId) -> bool:
        """Return whether a message for a node that is not connected would wait for a connection."""
        if self.reaches(node_id, ANY_ROLE) or not self.node.is_started or self.node.is_ending:
            return False
        if not self.node.start_finished.is_set():
            return True  # the node is opening its storage, and will dial its seeds next
        return self.mesh.dialing.is_connecting(node_id) or self.node.loop.time() < self._expected.get(
            node_id, 0
        )

    async def wait(self, node_id: NodeId, role: Role, seconds: float) -> Connection | None:
        """Return the connection to a node, or None if the node is unreachable or lacks `role`.

        If a connection is about to open, wait up to `seconds` for it. Otherwise, the first messages from or to
        a node that has just started would be lost (ACTOR-136). New callers queue behind those already waiting,
        to preserve message order.
        """
        is_connecting = self.is_connecting(node_id)
        if node_id not in self.waiting and not is_connecting:
            return self.connection_to(node_id, role)
        waiter: asyncio.Future[None] = self.node.loop.create_future()
        waiters = self.waiting.setdefault(node_id, OrderedSet())
        waiters.add(waiter)
        try:
            if is_connecting:
                async with asyncio.timeout(seconds):
                    await waiter
            else:
                await asyncio.sleep(0)  # the callers before this one are already awake and go first
        except TimeoutError:
            return None  # even if a connection has just opened, because earlier callers may not be awake yet
        finally:
            waiters.discard(waiter)
            if not waiters:
                del self.waiting[node_id]
        return self.connection_to(node_id, role)

    def wake_senders(self) -> None:
        """Wake the senders whose connection has opened, or is no longer about to open.

        The others stay asleep. If they woke up only to wait again, a new caller could get ahead of them.
        """
        for node_id, waiters in self.waiting.items():
            if not self.is_connecting(node_id):
                for waiter in waiters:
                    resolve(waiter, None)

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "actor":
            self._expected.pop(connection.node_id, None)
        self.wake_senders()

    def dial_failed(self) -> None:
        self.wake_senders()

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if self.waiting:
            self.node.loop.call_soon(self.wake_senders)  # by then, the mesh has added the listed nodes

    def connection_ended(self, connection: Connection) -> None:
        if self.chosen.get(connection.node_id) is connection:
            del self.chosen[connection.node_id]
        self.wake_senders()
