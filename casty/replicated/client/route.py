"""Routes the requests of a node or client to the member that executes them."""

import asyncio
from functools import partial

from casty.base.deadlines import DeadlineExceededError
from casty.base.futures import settle
from casty.errors import CommitUncertainError, NotExecutedError
from casty.node.endpoint import Endpoint
from casty.raft.types import ClusterId, NodeId
from casty.raft_host.calls.leader_route import LeaderRoute
from casty.replicated.client.transport import OutgoingRequest, RequestSender
from casty.replicated.protocol.requests import QUERY, OutcomeCallback, Response
from casty.replicated.protocol.shedding import query_budget_millis


class Route:
    """Sends all requests to the leader."""

    def __init__(self, endpoint: Endpoint, leader: LeaderRoute, sender: RequestSender) -> None:
        self.leader = leader
        self._endpoint = endpoint
        self._sender = sender
        leader.on_leader(self._follow_leader)

    @property
    def bound_cluster_id(self) -> ClusterId | None:
        """The id of the cluster that requests currently go to."""
        return self.leader.bound_cluster_id

    def send(self, request: OutgoingRequest, done: OutcomeCallback) -> None:
        """Send a request once, without retrying.

        This either raises CastyError or calls the `done` callback exactly once, possibly before returning.
        """
        self._sender.send(self.leader.connection(), request, done)

    def _follow_leader(self, leader: NodeId) -> None:
        """Abandon the requests sent to a former leader, which may never answer."""
        self._sender.abandon(lambda connection: connection.node_id != leader, "no longer leads")

    def attempt(self, request: OutgoingRequest) -> asyncio.Future[Response]:
        """Send a request without retrying, and return a future for its response."""
        outcome: asyncio.Future[Response] = self._endpoint.loop.create_future()
        self.send(request, partial(settle, outcome))
        return outcome

    async def retry(self, request: OutgoingRequest, seconds: float, deadline: float) -> Response:
        """Retry an idempotent request until it gets a response.

        Raises NotExecutedError at `deadline`, which is a loop time; `seconds` is the call's original timeout.
        Errors that a retry cannot fix are raised immediately.
        """
        reason = "the request is still pending"
        while True:  # `retry` would need a timer for each call
            try:
                outcome = self.attempt(self._with_budget(request, seconds, deadline))
                return await self._endpoint.deadlines.wait(outcome, deadline)
            except (NotExecutedError, CommitUncertainError) as error:
                reason = str(error)
            except DeadlineExceededError:
                break
            await self.leader.pause()
            if self._endpoint.loop.time() >= deadline:
                break
        raise NotExecutedError(f"no leader responded within {seconds:g} s: {self.leader.problem() or reason}")

    def _with_budget(self, request: OutgoingRequest, seconds: float, deadline: float) -> OutgoingRequest:
        """Return the request with a limit on its queueing time, if the request is a query.

        Other requests, such as lease renewals, are exempt from load shedding and are returned unchanged.
        """
        if request.kind != QUERY:
            return request
        budget = query_budget_millis(self._endpoint.loop.time(), seconds, deadline)
        return OutgoingRequest(QUERY, (*request.fields, budget), request.size)
