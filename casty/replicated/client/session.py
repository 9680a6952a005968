"""The client side of sessions, which deliver messages to replicated actors exactly once and in order.

The client opens a session before its first message and gives each message a sequence number. It retries
across leader changes, in sequence order, until it gets a response. The leader detects the duplicates
(`leader.sessions`).

For speed, a message has no task or timer of its own. Every step is a callback, and a call enters the deadline
heap only if it is still in flight when the shared timer fires.

Invariants:

- A message never takes effect after a later one from the same client. The leader runs a session's messages
  in sequence order, and an expired session is replaced only when it has no calls in flight.
- A message never takes effect after a later query has observed its absence. Queries wait in `settle`.
- A request goes only to the cluster in which its session was opened.
"""

import asyncio
import contextlib
from collections import OrderedDict
from dataclasses import dataclass
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import takewhile
from math import inf
from typing import Final

from casty.base.addresses import is_reserved
from casty.base.deadlines import DeadlineExceededError
from casty.base.futures import resolve, settle
from casty.base.timer import Timer
from casty.errors import (
    CastyError,
    CommitUncertainError,
    DiskFullError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    SerializationError,
)
from casty.node.endpoint import Endpoint
from casty.raft.types import ClusterId
from casty.raft_host.calls.leader_route import PAUSE_SECONDS
from casty.raft_host.calls.log_service import UnsupportedError
from casty.replicated.client.route import Route
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.protocol.requests import (
    CLOSE,
    EXPIRED,
    MESSAGE,
    NIL,
    OK,
    OPEN,
    OUT_OF_ORDER,
    OUTDATED,
    OutcomeCallback,
    Response,
)
from casty.replicated.protocol.shedding import budget_millis, latest_start

SENT_MAX = 1000
"""The size of the send window, counted from the oldest unanswered message. It must stay below
`sessions.REPLIES_MAX`, or the leader could discard a reply before the client has received it."""

SENT_BYTES_MAX: Final = 16 << 20
"""The size of the send window in bytes: a quarter of what the leader accepts."""

UNACKNOWLEDGED_BYTES_MAX: Final = 1 << 16
"""An idle client acknowledges the replies it has received once they total more than this many bytes.

An acknowledgment costs a log entry, which is not worthwhile for smaller amounts.
"""

ACKNOWLEDGE_SECONDS: Final = 5.0

_REFUSALS: Final = (SerializationError, MessageTooLargeError, UnsupportedError, DiskFullError)
"""Errors which mean that the request had no effect and that retrying is pointless."""


class _Session:
    """The sequence numbers and send window of one session."""

    def __init__(self, session_id: bytes, cluster_id: ClusterId | None) -> None:
        self.id = session_id
        self.cluster_id = cluster_id
        self.has_ended = False
        self.executed = 0
        """The highest sequence number that has received a response."""
        self.last_uncertain = 0
        """The highest sequence number that was abandoned with an unknown outcome."""
        self.unacknowledged_bytes = 0
        """The size of the replies that this client has received but the cluster still stores."""
        self.open: dict[int, None] = {}
        """The sequence numbers in flight, in ascending order."""
        self._first_open = self._last = 0
        self._open_bytes = 0
        self._abandoned: dict[int, int] = {}
        """Maps the sequence number of each abandoned call to that of its predecessor."""

    @property
    def is_replaceable(self) -> bool:
        """Whether the session has expired and has no calls in flight that a new session could overtake."""
        return self.has_ended and not self.open

    def assign_sequence(self, call: Call) -> bool:
        """Give a call the next sequence number. Return False if the window is full or the session expired."""
        in_flight = self.open
        sequence = self._last + 1
        if self.has_ended:
            return False
        if not in_flight:
            self.unacknowledged_bytes = 0
            self._first_open = sequence
        elif sequence - self._first_open >= SENT_MAX or self._open_bytes >= SENT_BYTES_MAX:
            return False
        call.session = self
        call.sequence = self._last = sequence
        call.after = next(reversed(in_flight), 0)
        in_flight[sequence] = None
        call.size = 4 * len(call.address + (call.key or "")) + len(call.message) + len(call.context or b"")
        self._open_bytes += call.size
        return True

    def request_for(self, call: Call, now: float) -> OutgoingRequest:
        """Build the request for a call's next attempt, skipping any predecessors that were abandoned."""
        first_open = self._first_open
        after = call.after
        while after in self._abandoned:
            after = self._abandoned[after]
        fields: tuple[object, ...] = (
            call.sequence,
            after if after >= first_open else 0,
            call.address,
            call.message,
            call.context,
            call.key,
        )
        if call.start_by != inf:
            fields += (budget_millis(now, call.start_by),)
        return OutgoingRequest(MESSAGE, fields, call.size, self.id, first_open)

    def end(self, call: Call, response: Response | None) -> None:
        """Remove a call from the send window. `response` is None if the call was abandoned."""
        del self.open[call.sequence]
        self._open_bytes -= call.size
        while self._first_open not in self.open and self._first_open < self._last:
            self._first_open += 1
        if response is not None:
            if call.sequence > self.executed:
                self.executed = call.sequence
            self.unacknowledged_bytes += len(response.data)
        else:
            self._abandoned[call.sequence] = call.after
            if call.may_have_effect and call.address:
                self.last_uncertain = max(self.last_uncertain, call.sequence)
        if self._abandoned and len(self._abandoned) > len(self.open):
            # `request_for` never needs entries older than the oldest call in flight.
            first_open = self._first_open
            self._abandoned = {each: before for each, before in self._abandoned.items() if each > first_open}


@dataclass(slots=True, eq=False)
class Call:
    """A message and its retry state. An empty address marks a no-op that only consumes a sequence number."""

    ticket: int
    """The call's position among all calls of this client. Unlike `sequence`, it survives session expiry."""
    address: str
    message: bytes
    context: bytes | None
    key: str | None
    seconds: float
    deadline: float
    done: OutcomeCallback | None
    """The callback for the outcome, or None once the call has finished."""
    session: _Session | None = None
    """The call's session, or None until it has a sequence number."""
    sequence: int = 0
    after: int = 0
    size: int = 0
    is_sent: bool = False
    """Whether an attempt is in flight."""
    is_uncertain: bool = False
    """Whether an earlier attempt may have taken effect."""
    reason: str = ""
    """Why the last attempt failed."""
    start_by: float = inf
    """The event loop time by which the call must start, or else be rejected because of overload.

    Casty's internal calls have no such deadline.
    """

    def set_budget(self, now: float) -> None:
        """Compute the call's latest start time (`start_by`) from its remaining timeout.

        This is repeated after the call has waited for a leader or a session, because that wait is not overload.
        """
        if self.address and not is_reserved(self.address):
            self.start_by = latest_start(now, self.deadline)

    @property
    def may_have_effect(self) -> bool:
        return self.is_sent or self.is_uncertain


class SessionClient:
    """Orders, retries and times out the messages that one node or client sends to replicated actors."""

    def __init__(self, endpoint: Endpoint, route: Route) -> None:
        self._endpoint = endpoint
        self._route = route
        self._session: _Session | None = None
        self._open: dict[int, Call] = {}
        """All unfinished calls, in ticket order."""
        self._last_ticket = self._last_seen = 0
        self._deadlines: list[tuple[float, int]] = []
        """A heap of (deadline, ticket) for the calls up to `_last_seen` that outlived a timer interval."""
        self._deadline = Timer(self._time_out_overdue)
        self._waiting: list[tuple[int, Call]] = []
        """A heap of the calls waiting for a sequence number."""
        self._is_numbering = False
        self._is_opening = False
        self._opening_problem = ""
        self._paused: dict[int, Call] = {}
        """The calls waiting to be retried, by ticket."""
        self._pause_timer = Timer(self._resume)
        self._reads: OrderedDict[asyncio.Future[None], int] = OrderedDict()
        """Blocked reads, each with the ticket of the last call that must finish before it."""
        self.ended: CastyError | None = None
        """The error with which this client was shut down, if any."""
        route.leader.on_leader(lambda leader: endpoint.loop.call_soon(self._follow_leader))
        endpoint.on_tick(self._acknowledge)

    def begin(
        self,
        address: str,
        message: bytes,
        context: bytes | None,
        seconds: float,
        done: OutcomeCallback,
        key: str | None = None,
    ) -> Call:
        """Start sending a message, ordered after all earlier ones.

        `done` receives a response with the status OK, REJECTED or FAILED, or an error, possibly before this
        method returns. CommitUncertainError means that the outcome is unknown. Any other error means that
        the message had no effect.
        """
        loop = self._endpoint.loop
        session = self._session
        ticket = self._last_ticket = self._last_ticket + 1
        now = loop.time()
        deadline = now + seconds
        call = self._open[ticket] = Call(ticket, address, message, context, key, seconds, deadline, done)
        call.set_budget(now)
        if self.ended is not None:
            self._finish(call, self.ended)
            return call
        if deadline < self._deadline.when:
            self._deadline.set(loop, deadline)
        if session is not None and not self._waiting and session.assign_sequence(call):
            if self._paused:  # don't overtake calls that are waiting to be retried
                self._pause(call)
            else:
                self._attempt(call)
        else:
            heappush(self._waiting, (call.ticket, call))
            self._number_waiting()
        return call

    async def call(
        self, address: str, message: bytes, context: bytes | None, seconds: float, key: str | None = None
    ) -> Response:
        """Send a message and return its response. Raises CommitUncertainError if the outcome is unknown."""
        outcome: asyncio.Future[Response] = self._endpoint.loop.create_future()
        call = self.begin(address, message, context, seconds, partial(settle, outcome), key)
        try:
            return await outcome
        except asyncio.CancelledError:
            self._finish(call, CommitUncertainError("the call was cancelled"))
            raise

    async def drain(self) -> None:
        """Wait for the current calls to finish, except those for leases and jobs, which expire anyway."""
        for call in list(self._open.values()):
            if call.done is not None and call.address and not is_reserved(call.address):
                ended = asyncio.Event()
                call.done = partial(_and_set, call.done, ended)
                await ended.wait()

    def abort(self, error: CastyError) -> None:
        """Close the session and fail all calls with `error`, or CommitUncertainError if they may have run."""
        self.ended = error = self.ended or error
        self._waiting.clear()
        for call in list(self._open.values()):
            text = f"the message may have taken effect, but there was no reply before shutdown: {error}"
            if call.may_have_effect:
                self._finish(call, CommitUncertainError(text))
            else:
                self._finish(call, error)
        self._deadline.cancel()
        self._pause_timer.cancel()
        session = self._session
        self._session = None
        if session is not None and not self._has_ended(session):
            with contextlib.suppress(CastyError):  # the session expires after an idle hour anyway
                self._route.send(OutgoingRequest(CLOSE, session=session.id), _ignore)

    def _has_ended(self, session: _Session) -> bool:
        return session.has_ended or session.cluster_id != self._route.bound_cluster_id

    def _acknowledge(self) -> None:
        """Acknowledge large replies while idle, so that the cluster can discard them."""
        session = self._session
        if session is None or self._open or self._has_ended(session):
            return
        if session.unacknowledged_bytes > UNACKNOWLEDGED_BYTES_MAX:
            self.begin("", b"", None, ACKNOWLEDGE_SECONDS, _ignore)

    # ----------------------------------------------------------------------------------- the order of reads

    @property
    def is_settled(self) -> bool:
        """Whether every message from this client has either taken effect or can no longer take effect."""
        return not self._open and not self._has_unknown_outcomes()

    def _has_unknown_outcomes(self) -> bool:
        session = self._session
        return (
            session is not None and session.last_uncertain > session.executed and not self._has_ended(session)
        )

    async def settle(self, seconds: float) -> None:
        """Wait until every earlier message has taken effect or can no longer do so (spec SESSION-9).

        Raises NotExecutedError after `seconds`, or the shutdown error if the client was closed.
        """
        loop = self._endpoint.loop
        deadline = loop.time() + seconds
        ended = loop.create_future()
        try:
            if self._open:
                self._reads[ended] = self._last_ticket
                await self._endpoint.deadlines.wait(ended, deadline)
            if self._has_unknown_outcomes():  # a later request fences off the earlier ones
                await self.call("", b"", None, max(0.0, deadline - loop.time()))
        except DeadlineExceededError, CommitUncertainError:
            why = self._route.leader.problem() or "an earlier message from this client is still pending"
            raise self.ended or NotExecutedError(f"the read was not sent within {seconds:g} s: {why}") from None
        finally:
            self._reads.pop(ended, None)  # during an outage, no call ends that would remove it

    def _release_reads(self) -> None:
        first_open = next(iter(self._open), inf)
        while self._reads and next(iter(self._reads.values())) < first_open:
            ended, _ = self._reads.popitem(last=False)
            resolve(ended, None)

    # ------------------------------------------------------------------------------------ sequence numbers

    def _number_waiting(self) -> None:
        """Send as many waiting calls as fit in the send window, opening a session if necessary."""
        if self._is_numbering:
            return
        self._is_numbering = True
        waiting = self._waiting
        while waiting:
            call = waiting[0][1]
            if call.done is not None and self._is_crowded_out(call):
                heappop(waiting)
                self._shed(call)
                continue
            if call.done is not None and (self._session is None or not self._session.assign_sequence(call)):
                break
            heappop(waiting)
            if call.done is None:
                continue
            if self._paused:
                self._pause(call)
            else:
                self._attempt(call)
        self._is_numbering = False
        if waiting and not self._is_opening and (self._session is None or self._session.is_replaceable):
            self._is_opening = True
            self._endpoint.create_task(self._open_session(), eager=True)

    def _is_crowded_out(self, call: Call) -> bool:
        """Return whether an unsent call missed its start deadline because other calls were ahead of it.

        Time spent waiting for a leader does not count.
        """
        session = self._session
        if call.session is not None or session is None or session.has_ended or self._paused:
            return False
        return self._endpoint.loop.time() >= call.start_by

    def _shed(self, call: Call) -> None:
        text = (
            "the message was not sent: too many earlier calls from this client were in flight for a "
            f"reply to arrive within {call.seconds:g} s; retry with backoff, or use a longer timeout"
        )
        self._finish(call, OverloadedError(text))

    def _renew_waiting_budgets(self) -> None:
        now = self._endpoint.loop.time()
        for _, call in self._waiting:
            call.set_budget(now)

    async def _open_session(self) -> None:
        """Open a session, retrying while calls are waiting. Extra sessions created by retries just expire."""
        try:
            while self.ended is None and any(call.done is not None for _, call in self._waiting):
                if await self._try_to_open():
                    break
                await self._route.leader.pause()
        except CastyError as error:
            waiting = self._waiting
            self._waiting = []
            for _, call in sorted(waiting):
                self._finish(call, error)
        finally:
            self._is_opening = False
        self._number_waiting()

    async def _try_to_open(self) -> bool:
        """Try once to open a session. Return False after a transient error; permanent errors propagate."""
        cluster_id = self._route.bound_cluster_id
        try:
            response = await self._route.attempt(OutgoingRequest(OPEN))
        except _REFUSALS:
            raise
        except CastyError as error:
            self._opening_problem = str(error)
            return False
        self._opening_problem = ""
        self._session = _Session(response.data, cluster_id)
        self._renew_waiting_budgets()
        return True

    # -------------------------------------------------------------------------------------------- attempts

    def _attempt(self, call: Call) -> None:
        """Send one attempt of a call to the leader."""
        session = call.session
        assert session is not None, "the call has a sequence number"
        call.is_sent = True
        if self._has_ended(session):
            self._on_outcome(call, Response(EXPIRED))
            return
        try:
            self._route.send(
                session.request_for(call, self._endpoint.loop.time()), partial(self._on_outcome, call)
            )
        except CastyError as error:
            self._on_outcome(call, error)

    def _on_outcome(self, call: Call, outcome: Response | CastyError) -> None:
        """Finish or retry a call, depending on the outcome of its latest attempt."""
        if call.done is None:
            return
        call.is_sent = False
        if not isinstance(outcome, Response):
            self._on_error(call, outcome)
        elif outcome.status == OUT_OF_ORDER:
            self._pause(call)
        elif outcome.status == EXPIRED:
            self._expire(call)
        elif outcome.status == OUTDATED:  # a successor has run, so this message must have run too
            text = "the message was handled, but its outcome is unknown: the cluster no longer has its reply"
            self._finish(call, CommitUncertainError(text), outcome)
        else:
            self._finish(call, outcome, outcome)

    def _on_error(self, call: Call, error: CastyError) -> None:
        if isinstance(error, _REFUSALS):
            if call.is_uncertain:
                error = CommitUncertainError(f"the message may have taken effect; a retry failed: {error}")
            self._finish(call, error)
            self._endpoint.loop.call_soon(self._resume_first)
            return
        call.is_uncertain |= not isinstance(error, NotExecutedError)
        call.reason = str(error)
        self._pause(call)

    def _expire(self, call: Call) -> None:
        """Move a call from its expired session to the next one, unless it may already have taken effect."""
        session = call.session
        assert session is not None, "the call has a sequence number"
        session.has_ended = True
        if not call.address:  # expiry discards replies and fences off old messages, just as the no-op would
            self._finish(call, Response(OK, NIL))
        elif call.is_uncertain:
            text = (
                "the message may have taken effect; the client's session has expired, so the reply is unknown"
            )
            self._finish(call, CommitUncertainError(text))
        else:
            session.end(call, None)
            call.session = None
            heappush(self._waiting, (call.ticket, call))
            self._number_waiting()

    def _finish(self, call: Call, outcome: Response | CastyError, response: Response | None = None) -> None:
        """Deliver a call's final outcome. `response` is the leader's response if the message has run."""
        done = call.done
        call.done = None
        if done is None:
            return
        del self._open[call.ticket]
        if self._paused:
            self._paused.pop(call.ticket, None)
        if call.session is not None:
            call.session.end(call, response)
        done(outcome)
        if self._reads:
            self._release_reads()
        if self._waiting:
            self._number_waiting()

    # --------------------------------------------------------------------------------- pauses and deadlines

    def _pause(self, call: Call) -> None:
        """Schedule a retry for when the leader changes or a short delay has passed."""
        self._paused[call.ticket] = call
        if self._pause_timer.when == inf:
            self._pause_timer.set(self._endpoint.loop, self._endpoint.loop.time() + PAUSE_SECONDS)

    def _follow_leader(self) -> None:
        self._renew_waiting_budgets()
        self._resume()

    def _retry(self, call: Call) -> None:
        call.set_budget(self._endpoint.loop.time())
        self._attempt(call)

    def _resume(self) -> None:
        """Retry all paused calls, in sequence order."""
        self._pause_timer.cancel()
        for ticket in sorted(self._paused):
            call = self._paused.pop(ticket, None)
            if call is not None:
                self._retry(call)

    def _resume_first(self) -> None:
        """Retry the call that was out of order because its predecessor was refused.

        Only one call is retried: if it is refused too, the rest would be out of order again.
        """
        if self._paused:
            self._retry(self._paused.pop(min(self._paused)))

    def _time_out_overdue(self) -> None:
        loop = self._endpoint.loop
        calls = self._open
        heap = self._deadlines
        if len(heap) > 2 * len(calls):
            heap = [each for each in heap if each[1] in calls]
            heapify(heap)
        for ticket in takewhile(self._last_seen.__lt__, reversed(calls)):
            heappush(heap, (calls[ticket].deadline, ticket))
        self._deadlines = heap
        self._last_seen = self._last_ticket
        while heap and (heap[0][1] not in calls or heap[0][0] <= loop.time()):
            call = calls.get(heappop(heap)[1])
            if call is not None:
                self._time_out(call)
        if heap and heap[0][0] < self._deadline.when:  # `done` may have begun another call
            self._deadline.set(loop, heap[0][0])

    def _time_out(self, call: Call) -> None:
        why = call.reason or self._opening_problem or "the request is still pending"
        reason = f"within {call.seconds:g} s: {why}"
        if call.may_have_effect:
            text = f"the message may have taken effect, but there was no reply {reason}"
            self._finish(call, CommitUncertainError(text))
        elif self._is_crowded_out(call):
            self._shed(call)
        else:
            self._finish(call, NotExecutedError(f"no leader accepted the message {reason}"))


def _and_set(done: OutcomeCallback, ended: asyncio.Event, outcome: Response | CastyError) -> None:
    ended.set()
    done(outcome)


def _ignore(outcome: object) -> None:
    """Discard the outcome of a request that nobody is waiting for."""
