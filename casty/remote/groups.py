"""Tracks the members that actor groups have on other nodes (spec GROUP-1).

For each group in use, this node long-polls the `$actors` service of every peer. The peer replies when its
members change. The poll fails if the connection is lost, which removes that peer's members immediately.

An empty, unreferenced group is freed after a while, and its polls are cancelled on both nodes. For that to
work, only `_used` and `_used_before` may hold groups strongly; the polling tasks know only their names.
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
from casty.network.roles import ANY_ROLE
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.remote.watches import ACTOR
from casty.runtime.groups import MEMBERS_MAX, YIELD_EVERY, SharedGroup
from casty.runtime.registry import check_name
from casty.wire.messages import Peers

logger = logger_of(__name__)

POLL_SECONDS_PER_MEMBER: Final = 1e-5
"""Delay between polls, in seconds per member. It throttles large groups that change constantly."""

RETRY_SECONDS: Final = 0.1
"""Delay before polling a peer again after a connection is lost."""

SWEEP_SECONDS: Final = 60.0
"""Minimum time that an empty group is tracked after its last use, so that the next use sees new members."""

NO_VERSION: Final = -1
"""A membership version that never occurs. A poll with it returns immediately and replaces the pending one."""


class RemoteGroups(MeshObserver):
    """Polls peers to keep the remote members of this node's actor groups up to date."""

    def __init__(self, remote: RemoteMessaging) -> None:
        self._remote = remote
        self._node = remote.node
        self._log = LimitedLogger(logger, remote.node.log_limiter)
        self._groups = remote.node.registry.groups
        self.followed: dict[tuple[str, NodeId], asyncio.Task[None]] = {}
        """The polling task for each group name and peer."""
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
        """Release the groups that have been empty and unused since the last sweep."""
        if self._node.loop.time() < self._swept_at + SWEEP_SECONDS:
            return
        self._swept_at = self._node.loop.time()
        self._used_before = self._used
        self._used = {name: group for name, group in self._used.items() if group.has_members}
        if self.followed or self._groups.found:
            self._node.create_task(self._renew_asks())

    async def _renew_asks(self) -> None:
        """Cancel the polls for freed groups, and restart any failed polls for the others."""
        found = self._groups.found
        for count, (name, node_id) in enumerate(list(self.followed), 1):
            if name not in found and (name, node_id) in self.followed:
                self.followed.pop((name, node_id)).cancel()
                self._node.create_task(self._end_ask(name, node_id), eager=True)
            if not count % YIELD_EVERY:
                await asyncio.sleep(0)
        for count, name in enumerate(list(found), 1):
            self.group_created(name)
            if not count % YIELD_EVERY:
                await asyncio.sleep(0)

    async def _end_ask(self, name: str, node_id: NodeId) -> None:
        with contextlib.suppress(CastyError):
            await self._ask(name, node_id, NO_VERSION)

    def group_created(self, name: str) -> None:
        if self._node.is_started:
            for connection in self._remote.mesh.routes.to_all("actor", ANY_ROLE):
                self._follow(name, connection.node_id)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """Remove a departing peer's actors from all groups, so that they get no more messages (PEER-17)."""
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
        """Poll a peer for a group's members until it disconnects or sends an invalid reply."""
        task = asyncio.current_task()
        try:
            while self._remote.reaches(node_id, ANY_ROLE) and node_id not in self._leaving:
                try:
                    await self._update_while_connected(name, node_id)
                except NodeUnreachableError:  # there may be another connection already
                    self._set_members(name, node_id, [])
                    await asyncio.sleep(RETRY_SECONDS)
        except (ActorUnavailableError, SystemStoppedError) as error:
            # Either node is shutting down, or the peer does not implement groups.
            text = "node %s has no members of group %r: %s"
            logger.debug(text, node_id, name, error, extra={"peer": node_id})
        except (CastyError, TypeError, ValueError) as error:
            text = f"cannot fetch the members of group {name!r} on node {node_id}: {error}"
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
                raise ValueError(f"{ACTOR} replied with the unchanged membership version {number}")
            known = number
            if node_id in self._leaving:
                return
            self._set_members(name, node_id, members)
            await asyncio.sleep(len(members) * POLL_SECONDS_PER_MEMBER)

    async def _ask(self, name: str, node_id: NodeId, known: int) -> object:
        request = {"op": "group", "group": name, "known": known, "node": self._node.known_as}
        return await self._remote.ask_remote(node_id, ANY_ROLE, ACTOR, request, None)

    def _set_members(self, name: str, node_id: NodeId, members: list[str]) -> None:
        group = self._groups.group(name) if members else self._groups.found.get(name)
        if group is not None:
            refs = tuple(self._remote.ref(node_id, address, ANY_ROLE) for address in members)
            group.set_members_of(node_id, refs)


def _checked(answer: object) -> tuple[int, list[str]]:
    """Parse a poll reply into a version and member addresses. Raise ValueError or TypeError if invalid."""
    match answer:
        case [int(number), list()] if len(members := cast("list[Any]", answer[1])) <= MEMBERS_MAX:
            for address in members:
                if not (isinstance(address, str) and address[:1] == "@" and address[1:].isdecimal()):
                    check_name(address)
            return number, members
        case _:
            raise ValueError(f"{ACTOR} sent an invalid reply: {shown(answer)}")
