"""`RemoteGroups`: the members that groups have on other nodes (spec GROUP-1).

For each group that code here uses, this node has one open ask of `$actors` on each connected node. It is
answered when the members there change, and ends with the connection. So the members of a lost node leave at
once.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final, cast

from casty.base.text import shown
from casty.cluster.network.connection import Connection
from casty.cluster.network.mesh import MeshObserver
from casty.cluster.node.limited_logger import LimitedLogger
from casty.cluster.remote.messaging import RemoteMessaging
from casty.cluster.remote.watches import ACTOR
from casty.errors import ActorUnavailableError, CastyError, NodeUnreachableError, SystemStoppedError
from casty.raft.types import NodeId
from casty.runtime.groups import MEMBERS_MAX, SharedGroup
from casty.runtime.registry import check_name
from casty.wire.messages import Peers

logger = logging.getLogger(__name__)

PAUSE: Final = 1e-5
"""Seconds for each member until this node asks again. So a large group that always changes costs little."""

RETRY_SECONDS: Final = 0.1
"""After a lost connection, if there is another one."""


class RemoteGroups(MeshObserver):
    """Keeps the groups of this node up to date."""

    def __init__(self, remote: RemoteMessaging) -> None:
        self._remote = remote
        self._node = remote.node
        self._log = LimitedLogger(logger, remote.node.log_limiter)
        self._groups = remote.node.registry.groups
        self.followed: set[tuple[str, NodeId]] = set()
        """Groups and nodes for which a task is running."""
        self._leaving: set[NodeId] = set()
        """Nodes that are shutting down."""
        self._groups.on_new = self._follow_on_all
        remote.mesh.observers.append(self)

    def _follow_on_all(self, group: SharedGroup) -> None:
        if self._node.is_started:
            for connection in self._remote.mesh.routes.to_all("actor"):
                self._follow(group, connection.node_id)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """Forgets the members on a node that is shutting down, before this node sends them more (PEER-17)."""
        if message.leaving:
            self._leaving.add(connection.node_id)
            for group in self._groups.found.values():
                group.set_members_of(connection.node_id, ())

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "actor":
            self._leaving.discard(connection.node_id)
            for group in self._groups.found.values():
                self._follow(group, connection.node_id)

    def _follow(self, group: SharedGroup, node_id: NodeId) -> None:
        if (group.name, node_id) not in self.followed and not self._node.is_ending:
            self.followed.add((group.name, node_id))
            self._node.create_task(self._update(group, node_id))

    async def _update(self, group: SharedGroup, node_id: NodeId) -> None:
        """Asks for the members on one node, again and again, until the node is lost or gives no valid
        answer."""
        try:
            while self._remote.reaches(node_id) and node_id not in self._leaving:
                try:
                    await self._update_while_connected(group, node_id)
                except NodeUnreachableError:  # there may be another connection already
                    group.set_members_of(node_id, ())
                    await asyncio.sleep(RETRY_SECONDS)
        except (ActorUnavailableError, SystemStoppedError) as error:
            # One of the two nodes shuts down, or the implementation of the other has no groups.
            logger.debug("node %s has no members of group %r: %s", node_id, group.name, error)
        except (CastyError, TypeError, ValueError) as error:
            text = f"the members of group {group.name!r} on node {node_id} are not known: {error}"
            self._log.warning(text, key=("group", node_id))
        finally:
            self.followed.discard((group.name, node_id))
            group.set_members_of(node_id, ())

    async def _update_while_connected(self, group: SharedGroup, node_id: NodeId) -> None:
        known = 0
        while True:
            request = {"op": "group", "group": group.name, "known": known, "node": self._node.known_as}
            number, members = _checked(await self._remote.ask_remote(node_id, ACTOR, request, None))
            if number == known:
                raise ValueError(f"{ACTOR} has answered the number that was known, {number}")
            known = number
            if node_id in self._leaving:
                return
            group.set_members_of(node_id, tuple(self._remote.ref(node_id, address) for address in members))
            await asyncio.sleep(len(members) * PAUSE)


def _checked(answer: object) -> tuple[int, list[str]]:
    """The number and the members in an answer. Raises ValueError or TypeError if it is invalid."""
    match answer:
        case [int(number), list()] if len(members := cast("list[Any]", answer[1])) <= MEMBERS_MAX:
            for address in members:
                if not (isinstance(address, str) and address[:1] == "@" and address[1:].isdecimal()):
                    check_name(address)
            return number, members
        case _:
            raise ValueError(f"{ACTOR} has answered {shown(answer)}")
