"""Routes a node's own requests, serving them locally when it can and sending them to the leader otherwise."""

from collections.abc import Callable

from casty.node.endpoint import Endpoint
from casty.raft_host.calls.leader_route import LeaderRoute
from casty.raft_host.calls.log_service import UnsupportedError
from casty.raft_host.host import RaftHost
from casty.replicated.client.route import Route
from casty.replicated.client.transport import InFlightRequests, OutgoingRequest, RequestSender
from casty.replicated.protocol.requests import READS, OutcomeCallback, RequestFrame
from casty.replicated.server.dispatcher import Dispatcher
from casty.wire.member_schema import STORE


class LocalRoute(Route):
    """Serves a node's own requests without the network when possible.

    The leader serves all of its own requests. Other nodes serve a read of their own if `can_read` returns true
    for its kind of request.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        leader: LeaderRoute,
        sender: RequestSender,
        host: RaftHost,
        dispatcher: Dispatcher,
        can_read: Callable[[str], bool],
    ) -> None:
        super().__init__(endpoint, leader, sender)
        self._host = host
        self._dispatcher = dispatcher
        self._can_read = can_read
        self._own = InFlightRequests(self._deliver)

    def send(self, request: OutgoingRequest, done: OutcomeCallback) -> None:
        if self._host.proposals.leads or (request.kind in READS and self._can_read(request.kind)):
            self._own.add(request, done)
            return
        connection = self.leader.connection()
        if connection.server is not None and connection.has_listed:
            schema = self._host.schemas.schema_of(connection.server)
            if schema is None or STORE not in schema.machines:  # it would drop the frame
                raise UnsupportedError(f"the leader, {connection.node_id}, does not support replicated actors")
        self._sender.send(connection, request, done)

    def _deliver(self, frame: RequestFrame, size: int) -> None:
        self._dispatcher.receive_local(frame, size, self._own.receive)

    def abort(self) -> None:
        """Fail the requests that are being served locally with CommitUncertainError."""
        self._own.abandon("Raft has stopped on this node")
