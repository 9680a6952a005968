"""Sends a client's reads (queries and `observe` requests) to a follower, not the leader (spec CLIENT-8).

The choice of member never affects correctness. A read is sent only after the client's earlier messages have
finished, and before a member answers, it catches up with everything that the leader had committed. An observer
has one request in flight at a time, so each answer is at least as new as the one before, whichever member gives
it. A read has no effect, and can be retried elsewhere whenever a follower seems slow.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from casty.base.timer import Timer
from casty.client.leader import ClientLeader
from casty.errors import CastyError, MessageTooLargeError, NotExecutedError
from casty.network.connection import Connection
from casty.node.endpoint import Endpoint
from casty.replicated.client.route import Route
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.protocol.requests import OBSERVE, QUERY, OutcomeCallback, Response

SLOW_SECONDS: Final = 0.5
"""How long queries may be in flight without any answer before the client retries them on another member."""


@dataclass(slots=True, eq=False)
class _Follower:
    """The connection to the follower in use, and the number of queries in flight on it."""

    connection: Connection
    queries: int = 0


class FollowerRoute(Route):
    """Sends the application's reads to a follower if one is available, and everything else to the leader."""

    def __init__(self, endpoint: Endpoint, leader: ClientLeader) -> None:
        super().__init__(endpoint, leader, leader.sender)
        self._connections = leader.connections
        self._follower: _Follower | None = None
        self._slow_timer = Timer(self._avoid_slow_follower)
        self._connections.use_followers(self._switch_to)

    def send(self, request: OutgoingRequest, done: OutcomeCallback) -> None:
        follower = self._follower
        if follower is None or not follower.connection.is_open or not _is_application_read(request):
            super().send(request, done)
            return

        try:
            self._sender.send(
                follower.connection, request, partial(self._on_outcome, follower, request.kind, done)
            )
        except NotExecutedError, MessageTooLargeError:  # congested, or its frame limit is lower
            super().send(request, done)
            return

        if request.kind == QUERY:
            follower.queries += 1
            if follower.queries == 1:
                self._restart_slow_timer(follower)

    def _on_outcome(
        self, follower: _Follower, kind: str, done: OutcomeCallback, outcome: Response | CastyError
    ) -> None:
        if follower is self._follower:
            if kind == QUERY:
                follower.queries -= 1
                self._restart_slow_timer(follower)
            if isinstance(outcome, NotExecutedError):
                self._connections.avoid_follower(f"it refused a read: {outcome}")
        done(outcome)

    def _restart_slow_timer(self, follower: _Follower) -> None:
        loop = self._endpoint.loop
        self._slow_timer.set(loop, loop.time() + SLOW_SECONDS if follower.queries else None)

    def _avoid_slow_follower(self) -> None:
        self._connections.avoid_follower(f"it has answered no query for {SLOW_SECONDS:g} s")

    def _switch_to(self, connection: Connection | None) -> None:
        """Send future reads over `connection`, or to the leader if it is None.

        Reads that are in flight on the previous follower are retried.
        """
        previous = self._follower
        self._follower = None if connection is None else _Follower(connection)
        self._slow_timer.cancel()
        # A follower that became the leader will answer its reads, and may already have writes in flight.
        if previous is not None and previous.connection is not self._connections.leader:
            self._sender.abandon(lambda each: each is previous.connection, "no longer serves this client")


def _is_application_read(request: OutgoingRequest) -> bool:
    """Return whether a request queries or observes one of the application's actors, not a built-in one.

    Leases and job workers read built-in actors. Those reads go to the leader, so that no follower can delay
    them.
    """
    return request.kind in (QUERY, OBSERVE) and not str(request.fields[0]).startswith("$")
