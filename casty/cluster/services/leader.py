"""`Leader`: asks an actor of the leader, and tries again when the leader changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from casty.base.futures import resolve
from casty.cluster.network.connection import Connection
from casty.cluster.node.node import Node
from casty.cluster.node.timer import Timer
from casty.cluster.raft_host.peers import RaftPeers
from casty.cluster.remote.messaging import RemoteMessaging
from casty.cluster.services.session import PAUSE_SECONDS
from casty.errors import ActorUnavailableError, CastyError, CommitUncertainError, NotExecutedError
from casty.raft.types import NodeId


class Leader:
    """The leader of the cluster, as the callers on one node reach it."""

    def __init__(self, node: Node, remote: RemoteMessaging, peers: RaftPeers) -> None:
        self._node = node
        self._remote = remote
        self._peers = peers
        self._asked: dict[asyncio.Timeout, NodeId] = {}
        """The asks that have no answer yet."""
        self._paused: list[asyncio.Future[None]] = []
        self._timer = Timer(self._resume)
        self._ended: CastyError | None = None
        peers.leader_observers.append(self._follow)

    def require(self) -> NodeId:
        """The leader's id. Raises NotExecutedError if there is none that can be asked."""
        leader = self._peers.leader_id
        if leader is None:
            raise NotExecutedError("no leader is known")
        if leader != self._node.identity.node_id and not self._remote.reaches(leader):
            raise NotExecutedError(f"the leader, {leader}, is not connected")
        return leader

    def connection(self) -> Connection:
        """The connection to the leader, which is another node. Raises NotExecutedError if there is none."""
        leader = self._peers.leader_id
        connection = None if leader is None else self._remote.connection_to(leader)
        if connection is None:
            raise NotExecutedError(
                "no leader is known" if leader is None else f"the leader, {leader}, is not connected"
            )
        return connection

    async def ask(self, actor: str, message: object, deadline: float | None = None) -> object:
        """Asks an actor of the present leader once.

        Raises the errors of `require` and of `ActorRef.ask`, TimeoutError at the deadline (by the clock of the
        event loop), and CommitUncertainError if another node takes over before the answer.
        """
        leader, scope = self.require(), asyncio.timeout_at(deadline)
        try:
            async with scope:
                self._asked[scope] = leader
                return await self._remote.ref(leader, actor).ask(message, timeout=None)
        except TimeoutError:
            if scope.when() == deadline:
                raise
            raise CommitUncertainError(f"node {leader} no longer leads") from None
        finally:
            self._asked.pop(scope, None)

    async def retry[T](self, attempt: Callable[[], Awaitable[T]], seconds: float | None) -> T:
        """Repeats an attempt while it fails because of the leader. It must be safe to repeat.

        Raises NotExecutedError after `seconds` (None means no limit), the error of `end`, and other errors of
        the attempt.
        """
        reason = "there is no answer yet"
        try:
            async with asyncio.timeout(seconds):
                while True:
                    try:
                        return await attempt()
                    except (NotExecutedError, CommitUncertainError, ActorUnavailableError) as error:
                        reason = str(error)
                    await self.pause()
        except TimeoutError:
            raise NotExecutedError(f"no leader has answered within {seconds or 0:g} s: {reason}") from None

    async def pause(self) -> None:
        """Waits until the leader changes, or for a moment. Raises the error of `end`."""
        if self._ended is None:
            if not self._paused:
                self._timer.set(self._node.loop, self._node.loop.time() + PAUSE_SECONDS)
            self._paused.append(paused := self._node.loop.create_future())
            await paused
        if self._ended is not None:
            raise self._ended

    def end(self, error: CastyError) -> None:
        """Ends the calls that wait for their next attempt."""
        self._ended = self._ended or error
        self._resume()

    def _resume(self) -> None:
        self._timer.cancel()
        paused, self._paused = self._paused, []
        for future in paused:
            resolve(future, None)

    def _follow(self) -> None:
        """Gives up the asks of a former leader, because it may never answer."""
        leader = self._peers.leader_id
        if leader is None:
            return
        for scope, asked in self._asked.items():
            if asked != leader and not scope.expired():
                scope.reschedule(self._node.loop.time())
        self._resume()
