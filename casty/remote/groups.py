"""`RemoteGroups`: the members that groups have on other nodes (spec GROUP-1).

For each group that code here uses, this node has one open ask of `$actors` on each connected node. It is
answered when the members there change, and ends with the connection. So the members of a lost node leave at
once.

A group is freed when it has had no members and no use for a while, and no code refers to it. Its asks end then,
on both nodes. So only `_used` and `_used_before` may keep a group alive here; the tasks know only its name.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final, cast

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import shown
from casty.errors import ActorUnavailableError, CastyError, NodeUnreachableError, SystemStoppedError
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.remote.watches import ACTOR
from casty.runtime.groups import MEMBERS_MAX, YIELD_EVERY, SharedGroup
from casty.runtime.registry import check_name
from casty.wire.messages import Peers

logger = logger_of(__name__)

PAUSE: Final = 1e-5
"""Seconds for each member until this node asks again. So a large group that always changes costs little."""

RETRY_SECONDS: Final = 0.1
"""After a lost connection, if there is another one."""

SWEEP_SECONDS: Final = 60.0
"""A group without members is kept at least so long after its last use, so that the next use finds new ones."""

NO_NUMBER: Final = -1
"""No group has this number. So an ask that knows it is answered at once, and replaces the open one."""


class RemoteGroups(MeshObserver):
    """Keeps the groups of this node up to date."""

    def __init__(self, remote: RemoteMessaging) -> None:
        self._remote = remote
        self._node = remote.node
        self._log = LimitedLogger(logger, remote.node.log_limiter)
        self._groups = remote.node.registry.groups
        self.followed: dict[tuple[str, NodeId], asyncio.Task[None]] = {}
        """The task for each group and node."""
        self._leaving: set[NodeId] = set()
        """Nodes that are shutting down."""
        self._used: dict[str, SharedGroup] = {}
        """The groups that were used or had members since the last sweep."""
        self._used_before: dict[str, SharedGroup] = {}
        self._swept_at = -SWEEP_SECONDS
        self._groups.subscribe(self)
        self._node.on_tick(self._sweep)
        remote.mesh.subscribe(self)

    def group_used(self, group: SharedGroup) -> None:
        self._used[group.name] = group

    def _sweep(self) -> None:
        """Lets go of the groups that have had no members and no use since the last sweep."""
        if self._node.loop.time() < self._swept_at + SWEEP_SECONDS:
            return
        self._swept_at, self._used_before = self._node.loop.time(), self._used
        self._used = {name: group for name, group in self._used.items() if group.has_members}
        if self.followed or self._groups.found:
            self._node.create_task(self._renew_asks())

    async def _renew_asks(self) -> None:
        """Ends the asks about freed groups. For the other groups, asks again where an ask has failed."""
        found = self._groups.found
        for count, (name, node_id) in enumerate(list(self.followed), 1):
            if name not in found and (task := self.followed.pop((name, node_id), None)) is not None:
                task.cancel()
                self._node.create_task(self._end_ask(name, node_id), eager=True)
            if not count % YIELD_EVERY:
                await asyncio.sleep(0)
        for count, name in enumerate(list(found), 1):
            self.group_created(name)
            if not count % YIELD_EVERY:
                await asyncio.sleep(0)

    async def _end_ask(self, name: str, node_id: NodeId) -> None:
        with contextlib.suppress(CastyError):
            await self._ask(name, node_id, NO_NUMBER)

    def group_created(self, name: str) -> None:
        if self._node.is_started:
            for connection in self._remote.mesh.routes.to_all("actor"):
                self._follow(name, connection.node_id)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """Forgets the members on a node that is shutting down, before this node sends them more (PEER-17)."""
        if message.leaving:
            self._leaving.add(connection.node_id)
            for name in list(self._groups.found):
                self._set_members(name, connection.node_id, [])

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "actor":
            self._leaving.discard(connection.node_id)
            for name in list(self._groups.found):
                self._follow(name, connection.node_id)

    def _follow(self, name: str, node_id: NodeId) -> None:
        if (name, node_id) not in self.followed and not self._node.is_ending:
            self.followed[name, node_id] = self._node.create_task(self._update(name, node_id))

    async def _update(self, name: str, node_id: NodeId) -> None:
        """Asks for the members on one node, again and again, until the node is lost or gives no valid
        answer."""
        task = asyncio.current_task()
        try:
            while self._remote.reaches(node_id) and node_id not in self._leaving:
                try:
                    await self._update_while_connected(name, node_id)
                except NodeUnreachableError:  # there may be another connection already
                    self._set_members(name, node_id, [])
                    await asyncio.sleep(RETRY_SECONDS)
        except (ActorUnavailableError, SystemStoppedError) as error:
            # One of the two nodes shuts down, or the implementation of the other has no groups.
            text = "node %s has no members of group %r: %s"
            logger.debug(text, node_id, name, error, extra={"peer": node_id})
        except (CastyError, TypeError, ValueError) as error:
            text = f"the members of group {name!r} on node {node_id} are not known: {error}"
            self._log.warning(text, key=("group", node_id), peer=node_id)
        finally:
            if self.followed.get((name, node_id)) is task:
                del self.followed[name, node_id]
                self._set_members(name, node_id, [])

    async def _update_while_connected(self, name: str, node_id: NodeId) -> None:
        known = 0
        while True:
            number, members = _checked(await self._ask(name, node_id, known))
            if number == known:
                raise ValueError(f"{ACTOR} has answered the number that was known, {number}")
            known = number
            if node_id in self._leaving:
                return
            self._set_members(name, node_id, members)
            await asyncio.sleep(len(members) * PAUSE)

    async def _ask(self, name: str, node_id: NodeId, known: int) -> object:
        request = {"op": "group", "group": name, "known": known, "node": self._node.known_as}
        return await self._remote.ask_remote(node_id, ACTOR, request, None)

    def _set_members(self, name: str, node_id: NodeId, members: list[str]) -> None:
        group = self._groups.group(name) if members else self._groups.found.get(name)
        if group is not None:
            group.set_members_of(node_id, tuple(self._remote.ref(node_id, address) for address in members))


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
