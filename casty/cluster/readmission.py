"""Delays the exit of an in-memory voter until restarted members have their votes back (spec MEMBERS-16).

A member without a data directory restarts as a new server, with its old node id but a new storage id. The
leader readmits it through a membership change (MEMBERS-12), which needs a majority of the *old* servers. If a
rolling restart stopped too many of those first, the cluster could never elect a leader again.
"""

import asyncio
from collections.abc import Set as AbstractSet
from typing import Final

from casty.base.logs import logger_of
from casty.cluster.events import Events
from casty.network.roles import MEMBER
from casty.raft.change import ABSENT_TIMEOUTS
from casty.raft.quorum import quorum_of
from casty.raft.types import NodeId, ServerId
from casty.raft_host.host import RaftHost
from casty.raft_host.notices import LOST_MAJORITY_ADVICE

logger = logger_of(__name__)

POLL_SECONDS: Final = 0.02
"""How often a stopping voter checks whether it is still needed."""

ANSWER_POLLS: Final = 50
"""For how many polls a stopping voter waits for the others to answer a ping or a dial.

Unlike a timeout, a count does not run out while the process is stalled.
"""

WAIT_TIMEOUTS: Final = 6 * ABSENT_TIMEOUTS
"""The longest wait in election timeouts, even in a shutdown without a deadline.

A readmission normally takes `ABSENT_TIMEOUTS`, but stalls and elections delay it, and giving up may be fatal.
"""


def restarted_voters(voters: AbstractSet[ServerId], connected: AbstractSet[ServerId]) -> set[NodeId]:
    """Return the node ids of the voters that are gone, and in whose place a new server is connected."""
    gone = {server.node_id for server in voters - connected}
    return gone & {server.node_id for server in connected}


class ReadmissionGuard:
    """Keeps a stopping in-memory voter running while the cluster readmits a restarted member."""

    def __init__(self, host: RaftHost, events: Events) -> None:
        self._host = host
        self._node = host.node
        self._events = events

    async def wait(self, seconds: float | None) -> None:
        """Wait until no readmission needs this node, but for at most `seconds`, unless that is None."""
        if self._node.options.directory is not None or not self._can_help():
            return
        limit = WAIT_TIMEOUTS * self._node.options.election_timeout
        if seconds is not None:
            limit = min(limit, seconds)
        try:
            async with asyncio.timeout(limit):
                await self._ping_voters()
                await self._dial_disconnected_voters()
                await self._wait_for_restarted_voters()
        except TimeoutError:
            if awaited := self._awaited_nodes():
                text = (
                    "node %s stops although the cluster has not readmitted %s within %.0f s; next time, wait "
                    "for wait_ready() on a restarted node before you stop another; %s"
                )
                logger.warning(text, self._node.known_as, ", ".join(awaited), limit, LOST_MAJORITY_ADVICE)

    async def _ping_voters(self) -> None:
        """Find out which voters are still connected. After a stall, this node may not have noticed an exit."""
        mesh = self._host.mesh
        voters = self._voters()
        connections = [each for each in mesh.routes.all() if each.server in voters]
        pinging = asyncio.create_task(mesh.pings.reach(connections))
        try:
            for _ in range(ANSWER_POLLS):
                await asyncio.wait([pinging], timeout=POLL_SECONDS)
                if pinging.done():
                    return
        finally:
            pinging.cancel()

    async def _dial_disconnected_voters(self) -> None:
        """Try once to reach each disconnected voter, because it may have restarted a moment ago."""
        mesh = self._host.mesh
        node_ids = sorted({server.node_id for server in self._voters() - self._connected_servers()})
        for node_id in node_ids:
            mesh.dialing.dial_now(node_id)
        for _ in range(ANSWER_POLLS):
            if not any(map(mesh.address_book.is_being_dialed, node_ids)):
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_restarted_voters(self) -> None:
        if awaited := self._awaited_nodes():
            text = "node %s keeps voting until the cluster has readmitted %s"
            logger.info(text, self._node.known_as, ", ".join(awaited))
        while self._awaited_nodes():
            await asyncio.sleep(POLL_SECONDS)

    def _awaited_nodes(self) -> list[NodeId]:
        """Return the restarted nodes that can still be readmitted, and are not shutting down themselves."""
        if not self._can_help():
            return []
        restarted = restarted_voters(self._voters(), self._connected_servers())
        leaving = self._events.view(include_cli=False).leaving
        return sorted(restarted - leaving - {self._node.server.node_id})

    def _can_help(self) -> bool:
        """Return whether this node is among the voters, and is connected to a quorum of them.

        It need not know a leader, because that quorum can elect one.
        """
        configuration = self._host.cluster.configuration
        if configuration is None:
            return False
        is_listed = any(voter.node_id == self._node.server.node_id for voter in self._voters())
        return is_listed and quorum_of(configuration).reached(self._connected_servers())

    def _voters(self) -> frozenset[ServerId]:
        """Return the voters of the latest configuration, and those of the committed one.

        Until the last step of a membership change is committed, other servers may need the old majority.
        """
        raft = self._host.raft
        if raft is None or raft.configuration is None:
            return frozenset()
        voters = quorum_of(raft.configuration).voters
        if raft.commit_index:
            voters |= quorum_of(raft.configuration_at(raft.commit_index)).voters
        return voters

    def _connected_servers(self) -> set[ServerId]:
        """Return this server, and the members with which it has an open connection."""
        servers = {self._node.server}
        for connection in self._host.mesh.routes.all():
            if connection.is_open and connection.role is MEMBER and connection.server is not None:
                servers.add(connection.server)
        return servers
