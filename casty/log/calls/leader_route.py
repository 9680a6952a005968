"""`LeaderRoute`: asks an actor of the leader, and tries again when the leader changes."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Final

from casty.base.futures import resolve
from casty.base.timer import Timer
from casty.errors import ActorUnavailableError, CastyError, CommitUncertainError, NotExecutedError
from casty.network.connection import Connection
from casty.network.endpoint import Endpoint
from casty.raft.types import ClusterId, NodeId

PAUSE_SECONDS = 0.05
"""A call waits so long before its next attempt, unless another leader becomes known. That is short beside an
election."""

_TEMPORARY: Final = (NotExecutedError, CommitUncertainError, ActorUnavailableError)
_NO_ANSWER: Final = "there is no answer yet"


class LeaderRoute(ABC):
    """The leader of the cluster, as the callers of one node or light client reach it."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._observers: list[Callable[[NodeId], object]] = []
        self._endpoint = endpoint
        self._asked: dict[asyncio.Timeout, NodeId] = {}
        """The asks that have no answer yet."""
        self._paused: list[asyncio.Future[None]] = []
        self._timer = Timer(self._resume)
        self._ended: CastyError | None = None

    def on_leader(self, observer: Callable[[NodeId], object]) -> None:
        """Calls the function with each new leader."""
        self._observers.append(observer)

    @property
    @abstractmethod
    def bound_cluster_id(self) -> ClusterId | None:
        """The cluster whose leader it is."""

    @abstractmethod
    def connection(self) -> Connection:
        """The connection to the leader, which is another node. Raises NotExecutedError if there is none."""

    def require(self) -> NodeId:
        """The leader's id. Raises NotExecutedError if there is none that can be asked."""
        return self.connection().node_id

    @abstractmethod
    def _ask(self, leader: NodeId, actor: str, message: object) -> Awaitable[object]:
        """Asks without a time limit."""

    async def ask(self, actor: str, message: object, deadline: float | None = None) -> object:
        """Asks an actor of the present leader once.

        Raises the errors of `require` and of `ActorRef.ask`, TimeoutError at the deadline (by the clock of the
        event loop), and CommitUncertainError if another node takes over before the answer.
        """
        leader, scope = self.require(), asyncio.timeout_at(deadline)
        try:
            async with scope:
                self._asked[scope] = leader
                return await self._ask(leader, actor, message)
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
        reason = _NO_ANSWER
        try:
            async with asyncio.timeout(seconds):
                while True:
                    try:
                        return await attempt()
                    except _TEMPORARY as error:
                        reason = str(error)
                    await self.pause()
        except TimeoutError:
            raise _overdue(seconds or 0, reason) from None

    async def pause(self) -> None:
        """Waits until the leader changes, or for a moment. Raises the error of `end`."""
        if self._ended is None:
            if not self._paused:
                self._timer.set(self._endpoint.loop, self._endpoint.loop.time() + PAUSE_SECONDS)
            self._paused.append(paused := self._endpoint.loop.create_future())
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

    def follow(self, leader: NodeId | None) -> None:
        """Gives up the asks of a former leader, because it may never answer."""
        if leader is None:
            return
        for observer in self._observers:
            observer(leader)
        for scope, asked in self._asked.items():
            if asked != leader and not scope.expired():
                scope.reschedule(self._endpoint.loop.time())
        self._resume()


def _overdue(seconds: float, reason: str) -> NotExecutedError:
    return NotExecutedError(f"no leader has answered within {seconds:g} s: {reason}")
