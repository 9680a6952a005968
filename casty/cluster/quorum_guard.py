"""Delays a voter's exit when all nodes stop at once, so that distributed actors have a quorum to save state."""

import asyncio
import contextlib
from typing import Final

from casty.base.logs import logger_of
from casty.cluster.events import Events, View
from casty.raft_host.host import RaftHost
from casty.replicated.leases.shards import tables_in
from casty.replicated.protocol.shard_table import ShardTable
from casty.replicated.store.state_machine import Store

logger = logger_of(__name__)

SIGNAL_SECONDS: Final = 2
"""How long after this voter a host of distributed actors may get its stop signal, and still be waited for."""

POLL_SECONDS: Final = 0.02
"""How often a waiting member checks whether the hosts have finished."""


def is_needed_for_quorum(view: View) -> bool:
    """Return whether the cluster has a quorum now, but would lose it if this voter exited.

    Voters that have announced their own shutdown are not counted on to stay.
    """
    voters = set(view.members.voters)
    quorum = len(voters) // 2 + 1
    connected = voters & view.nodes
    staying = connected - view.leaving
    return len(staying) < quorum <= len(connected) + 1


class QuorumGuard:
    """Keeps a stopping voter running while other stopping nodes need its vote to save their actors.

    Hosts of distributed actors save to replicated actors as they stop, which needs a quorum (ACTOR-112).
    """

    def __init__(self, host: RaftHost, events: Events, store: Store) -> None:
        """Create the guard when the shutdown begins, which starts the `SIGNAL_SECONDS` for others to follow."""
        self._raft_host = host
        self._events = events
        self._store = store
        self._clock = asyncio.get_running_loop().time
        self._signals_end = self._clock() + SIGNAL_SECONDS
        self._known_hosts: set[str] = set()
        """The nodes that have been hosts at any time during this shutdown."""

    def record_hosts(self) -> None:
        """Remember which nodes host distributed actors now, so that the shutdown can wait for them.

        The cluster stops listing a node as a host before that node has finished shutting down.
        """
        for table in self._tables():
            self._known_hosts.update(table.hosts)

    async def wait_for_hosts(self) -> None:
        """Wait while stopping hosts of distributed actors need this voter for a quorum.

        There is no timeout, so the caller must set one.
        """
        if not self._awaited_hosts():
            return
        await self._exchange_announcements()
        has_logged = False
        while is_needed_for_quorum(self._view()) and (hosts := self._awaited_hosts()):
            if not has_logged:
                has_logged = True
                text = "node %s is needed for the quorum, and waits for these hosts of distributed actors: %s"
                logger.info(text, self._raft_host.node.known_as, ", ".join(sorted(hosts)))
            await asyncio.sleep(POLL_SECONDS)

    async def _exchange_announcements(self) -> None:
        """Wait briefly for each voter to answer a ping that follows this node's notice of its shutdown.

        A voter that is stopping too announces that before it answers. So if two voters stop together, at least
        one of them knows it, and they cannot each count on the other to stay.
        """
        mesh = self._raft_host.mesh
        voters = self._view().members.voters
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SIGNAL_SECONDS):
                await mesh.pings.reach(each for each in mesh.routes.all() if each.node_id in voters)

    def _awaited_hosts(self) -> set[str]:
        """Return the ids of the connected nodes that host distributed actors and may still need this voter.

        For the first `SIGNAL_SECONDS` of the shutdown these are all hosts, because some may not have received
        SIGTERM yet. After that, they are only the ones that are stopping.
        """
        view = self._view()
        if not view.nodes or self._raft_host.node.known_as not in view.members.voters:
            return set()
        self.record_hosts()
        tables = self._tables()
        # A host still stops its ordinary actors after it has left the tables. Voters cannot wait for each
        # other to do that, because none of them would go first.
        awaited = self._known_hosts.difference(view.members.voters, *(table.hosts for table in tables))
        for table in tables:
            awaited.update(table.hosts if self._clock() < self._signals_end else table.leaving)
        return awaited & view.nodes

    def _view(self) -> View:
        return self._events.view(include_cli=False)

    def _tables(self) -> list[ShardTable]:
        """Return the tables that assign distributed actors to nodes, or none during startup or a failure."""
        node = self._raft_host.node
        if not node.start_finished.is_set() or node.failure.error is not None:
            return []
        return list(tables_in(self._store.data).values())
