"""Sends requests to actors on the leader, retrying across leader changes."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Final

from casty.base.futures import resolve
from casty.base.timer import Timer
from casty.errors import ActorUnavailableError, CastyError, CommitUncertainError, NotExecutedError
from casty.network.connection import Connection
from casty.node.address import Address
from casty.node.endpoint import Endpoint
from casty.raft.types import ClusterId, NodeId

PAUSE_SECONDS = 0.05
"""Delay between retries, in seconds. The wait ends early when a new leader is discovered."""

_TEMPORARY: Final = (NotExecutedError, CommitUncertainError, ActorUnavailableError)
_NO_ANSWER: Final = "the request is still pending"


class LeaderRoute(ABC):
    """Routes the calls of one node or client to the cluster's current leader."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._observers: list[Callable[[NodeId], object]] = []
        self._endpoint = endpoint
        self._asked: dict[asyncio.Timeout, tuple[NodeId, float]] = {}
        """Maps each in-flight request's timeout object to the node that was asked, and to its grace period."""
        self._paused: list[asyncio.Future[None]] = []
        self._timer = Timer(self._resume)
        self._ended: CastyError | None = None

    def on_leader(self, observer: Callable[[NodeId], object]) -> None:
        """Register a function to be called with the id of each new leader."""
        self._observers.append(observer)

    @property
    @abstractmethod
    def bound_cluster_id(self) -> ClusterId | None:
        """The id of the cluster that calls are sent to, or None if it is not known yet."""

    @abstractmethod
    def connection(self) -> Connection:
        """Return the connection to a remote leader, or raise NotExecutedError if there is none."""

    def require(self) -> NodeId:
        """Return the leader's id, or raise NotExecutedError if no leader is reachable."""
        return self.connection().node_id

    def problem(self) -> str | None:
        """Return why no leader is reachable, or None if one is."""
        try:
            self.require()
        except NotExecutedError as error:
            return str(error)
        return None

    @abstractmethod
    def _ask(self, leader: NodeId, actor: str, message: object) -> Awaitable[object]:
        """Ask an actor on `leader`, without a timeout."""

    async def ask(
        self, actor: str, message: object, deadline: float | None = None, *, grace_seconds: float = 0.0
    ) -> object:
        """Ask an actor on the current leader, without retrying.

        Besides the errors of `ActorRef.ask`, this raises NotExecutedError if no leader is reachable,
        TimeoutError at `deadline` (event loop time), and CommitUncertainError if the leader changes before
        replying. A former leader gets another `grace_seconds` to reply.
        """
        leader = self.require()
        scope = asyncio.timeout_at(deadline)
        try:
            async with scope:
                self._asked[scope] = leader, grace_seconds
                return await self._ask(leader, actor, message)
        except TimeoutError:
            if scope.when() == deadline:
                raise
            raise CommitUncertainError(f"node {leader} is no longer the leader") from None
        finally:
            self._asked.pop(scope, None)

    async def retry[T](self, attempt: Callable[[], Awaitable[T]], seconds: float | None) -> T:
        """Retry an idempotent operation for as long as the leader is unavailable.

        Raises NotExecutedError if the timeout, `seconds`, expires. A timeout of None means no limit. Errors
        that are not transient are raised without a retry.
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
        """Wait until the retry delay passes or the leader changes. Raise an error if `abort` was called."""
        if self._ended is None:
            if not self._paused:
                self._timer.set(self._endpoint.loop, self._endpoint.loop.time() + PAUSE_SECONDS)
            paused: asyncio.Future[None] = self._endpoint.loop.create_future()
            self._paused.append(paused)
            await paused
        if self._ended is not None:
            raise self._ended

    def abort(self, error: CastyError) -> None:
        """Fail the calls that are waiting to retry."""
        self._ended = self._ended or error
        self._resume()

    def _resume(self) -> None:
        self._timer.cancel()
        paused = self._paused
        self._paused = []
        for future in paused:
            resolve(future, None)

    def follow(self, leader: NodeId | None) -> None:
        """Switch to a new leader, and stop waiting for replies from the previous leader."""
        if leader is None:
            return
        for observer in self._observers:
            observer(leader)
        for scope, (asked, grace_seconds) in self._asked.items():
            if asked != leader and not scope.expired():
                scope.reschedule(self._endpoint.loop.time() + grace_seconds)
        self._resume()


def describe_unreachable_leader(leader: str, address: Address | None = None) -> str:
    """Return the error text for a leader that another member reports, but this process is not connected to."""
    where = "" if address is None else f", at {address}"
    return (
        f"this process cannot reach the leader, {leader}{where}; unless the leader has just failed, add an "
        "address that reaches it to the seeds, or connect from the members' network"
    )


def _overdue(seconds: float, reason: str) -> NotExecutedError:
    return NotExecutedError(f"no leader responded within {seconds:g} s: {reason}")
