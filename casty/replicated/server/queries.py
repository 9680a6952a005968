"""Runs read-only queries on this member, and forwards those that its application version cannot decode."""

from casty.base.text import shown
from casty.errors import CastyError, NotExecutedError, SerializationError
from casty.network.roles import MEMBER
from casty.raft.types import NodeId
from casty.raft_host.host import RaftHost
from casty.remote.messaging import RemoteMessaging
from casty.replicated.client.transport import OutgoingRequest, RequestSender
from casty.replicated.execution.executor import Executor, Result
from casty.replicated.execution.indexing import IncompleteIndexError
from casty.replicated.execution.telemetry import Telemetry
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.leader.mixed_versions import MixedVersions
from casty.replicated.protocol.requests import (
    FAILED,
    FEED,
    FORWARD,
    OBSERVE,
    OutcomeCallback,
    Response,
    failure,
)
from casty.replicated.scheduling.request_queues import REQUEST_BYTES, QueuedFrame
from casty.replicated.store.clock import LogClock
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Store

type EncodedQuery = tuple[str, bytes, bytes | None]
"""A query as it is sent: the actor's address, the encoded message, and the encoded propagated context."""


class QueryRunner:
    """Runs read-only queries against this member's committed state.

    Callers must first pass a read barrier, which confirms that this state is up to date.
    """

    def __init__(
        self, store: Store, clock: LogClock, executor: Executor, telemetry: Telemetry, forwarder: QueryForwarder
    ) -> None:
        self._store = store
        self._clock = clock
        self._executor = executor
        self._telemetry = telemetry
        self._forwarder = forwarder

    def run(self, frame: QueuedFrame, query: EncodedQuery, on_outcome: OutcomeCallback) -> Result | None:
        """Run a query against this member's store, and return the result if it can be answered here.

        Args:
            frame: The frame that contained the query, which identifies the caller.
            query: The query to run.
            on_outcome: Is called only if this method returns None. It receives an error, or the response of
                another member, which is asked if this version cannot decode the query or its data.

        Returns:
            The result. It is None if this application version cannot decode the query or its data, or if the
            query reads an index that is not completely built.
        """
        address, message, context = query
        view = View(self._store.data, self._clock.now())
        sender = frame.caller.owner
        if frame.requests.kind == FORWARD:
            # The query may be a client's, with classes that the forwarding member could not check.
            sender = sender._replace(is_restricted=True)
        try:
            result = self._executor.run(view, address, message, context, sender)
        except IncompleteIndexError as error:
            on_outcome(error.outcome())
            return None
        except UnreadableError as error:
            if not self._forwarder.forward(frame, query, error, on_outcome):
                on_outcome(self._telemetry.report_if_failed(address, failure(error.kind, str(error)), context))
            return None
        if result.status == FAILED:
            self._telemetry.report_if_failed(address, Response(result.status, result.data), context)
        return result


class QueryForwarder:
    """Sends the queries that this application version cannot run to a member that can (spec REPLICA-10)."""

    def __init__(
        self,
        host: RaftHost,
        store: Store,
        versions: MixedVersions,
        remote: RemoteMessaging,
        sender: RequestSender,
    ) -> None:
        self._host = host
        self._store = store
        self._versions = versions
        self._remote = remote
        self._sender = sender

    def forward(
        self, frame: QueuedFrame, query: EncodedQuery, error: UnreadableError, done: OutcomeCallback
    ) -> bool:
        """Forward a query to a connected member whose version can run it. Return False if there is none.

        `error` says what this member could not decode. `done` receives the outcome if the query is sent. A
        query that another member forwarded is never sent on, so it cannot travel in a circle.
        """
        can_run = self._versions.can_run_predicate(self._store.data, query[0], query[1], error)
        others = self._host.health.connected if frame.requests.kind != FORWARD else ()
        # An unready version may be rolled back, so feeds and observers, which keep its answer, wait instead.
        condition_of = self._host.health.condition_of
        other = min(filter(can_run, others), key=lambda server: condition_of(server).is_unready, default=None)
        if other is None:
            return False
        if condition_of(other).is_unready and frame.requests.kind in (FEED, OBSERVE):
            done(NotExecutedError(f"only {other.node_id} can run the query, and that member is not ready"))
        else:
            self._ask_member(other.node_id, frame, query, done)
        return True

    def _ask_member(
        self, node_id: NodeId, frame: QueuedFrame, query: EncodedQuery, done: OutcomeCallback
    ) -> None:
        size = REQUEST_BYTES + len(query[1]) + len(query[2] or b"")

        def on_response(outcome: Response | CastyError) -> None:
            frame.usage.add(-size)
            if isinstance(outcome, CastyError):
                outcome = NotExecutedError(f"another member can run the query, but did not respond: {outcome}")
            done(outcome)

        frame.usage.add(size)
        try:
            connection = self._remote.connection_to(node_id, MEMBER)
            if connection is None:
                raise NotExecutedError(f"{node_id} is not connected")
            self._sender.send(connection, OutgoingRequest(FORWARD, query, size), on_response)
        except CastyError as error:
            on_response(error)


def invalid_address_error(address: str) -> SerializationError:
    return SerializationError(f"invalid query address {shown(address)}; expected the name of an actor")
