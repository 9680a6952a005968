"""`SessionClient` takes the messages of one process to replicated actors, each exactly once and in order.

How it works. The client opens a session before its first message; each message has the next serial. It sends a
message to the leader, and again to the next leader until it has a response. The leader recognises the copies
(`leader.sessions`). Messages that wait for a leader are sent again in the order of their serials.

A message needs no task and no timer of its own: each step is a callback. It gets a place among the
deadlines only if it is open when the timer fires.

What must never happen:

- a message takes effect after a later one of this client. So the leader runs the messages of a session in the
  order of their serials only, and a new session begins when the old one has ended and has no open call;
- a message takes effect after a later query has shown that it had none. So a query waits in `settle`;
- a request goes to another cluster than that of its session.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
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
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.log.calls.log_service import UnsupportedError
from casty.network.endpoint import Endpoint
from casty.raft.types import ClusterId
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
"""So many messages of a session may be sent, counted from the first one without a response; others wait. A
session must not forget a reply before its client has it (`sessions.REPLIES_MAX`)."""

SENT_BYTES_MAX: Final = 16 << 20
"""The same in bytes. The leader would refuse four times as many."""

UNACKNOWLEDGED_BYTES_MAX: Final = 1 << 16
"""An idle client acknowledges more bytes of replies by itself. Fewer are not worth an entry in the log."""

ACKNOWLEDGE_SECONDS: Final = 5.0

_REFUSALS: Final = (SerializationError, MessageTooLargeError, UnsupportedError, DiskFullError)
"""The errors of a request that has had no effect, and that another attempt would get, too."""


class _Session:
    """A session of this client, and the serials of its calls."""

    def __init__(self, session_id: bytes, cluster_id: ClusterId | None) -> None:
        self.id = session_id
        self.cluster_id = cluster_id
        self.has_ended = False
        self.executed = 0
        """The highest serial that has a response."""
        self.last_uncertain = 0
        """The highest serial that was given up, although it may have taken effect or may still do so."""
        self.unacknowledged_bytes = 0
        """The size of the replies that the store keeps, although this client has them."""
        self.open: dict[int, None] = {}
        """The serials without a response, in order."""
        self._first_open = self._last = 0
        self._open_bytes = 0
        self._abandoned: dict[int, int] = {}
        """Serials without a response that nothing waits for, each with the one before it."""

    @property
    def is_replaceable(self) -> bool:
        """Whether another session may replace it. Its open calls end first, so that they keep their order."""
        return self.has_ended and not self.open

    def assign_sequence(self, call: Call) -> bool:
        """Gives a call its serial. Returns False if it must wait for a response to one of the others."""
        in_flight, sequence = self.open, self._last + 1
        if self.has_ended:
            return False
        if not in_flight:
            self.unacknowledged_bytes, self._first_open = 0, sequence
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
        """The request for the next attempt. It names no call that was given up meanwhile."""
        first_open, after = self._first_open, call.after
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
        """The call has a response, or nothing waits for it any longer."""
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
            # `request_for` needs only those after the first open one.
            first_open = self._first_open
            self._abandoned = {each: before for each, before in self._abandoned.items() if each > first_open}


@dataclass(slots=True, eq=False)
class Call:
    """One message, and what is known about its attempts. Without an address it is the empty request."""

    ticket: int
    """The order of the calls. A call keeps it when its session ends."""
    address: str
    message: bytes
    context: bytes | None
    key: str | None
    seconds: float
    deadline: float
    done: OutcomeCallback | None
    """None after the end of the call."""
    session: _Session | None = None
    """None while the call waits for its serial."""
    sequence: int = 0
    after: int = 0
    size: int = 0
    is_sent: bool = False
    """An attempt has no answer yet."""
    is_uncertain: bool = False
    """An earlier attempt may have taken effect."""
    reason: str = ""
    """Why the last attempt has failed."""
    start_by: float = inf
    """The loop time at which the call is shed unless it has started. Infinite for Casty's own calls."""

    def set_budget(self, now: float) -> None:
        """Derive `start_by` from the time that remains.

        This is repeated after the call has waited for a leader or a session, because that wait is not overload.
        """
        if self.address and not is_reserved(self.address):
            self.start_by = latest_start(now, self.deadline)

    @property
    def may_have_effect(self) -> bool:
        return self.is_sent or self.is_uncertain


class SessionClient:
    """The session of one process, and its open calls."""

    def __init__(self, endpoint: Endpoint, route: Route) -> None:
        self._endpoint = endpoint
        self._route = route
        self._session: _Session | None = None
        self._open: dict[int, Call] = {}
        """By their tickets, in order."""
        self._last_ticket = self._last_seen = 0
        self._deadlines: list[tuple[float, int]] = []
        """A heap with the tickets up to `_last_seen` that were open when the timer fired."""
        self._deadline = Timer(self._time_out_overdue)
        self._waiting: list[tuple[int, Call]] = []
        """A heap of the calls that wait for their serials."""
        self._is_numbering = False
        self._is_opening = False
        self._opening_problem = ""
        self._paused: dict[int, Call] = {}
        """The calls that wait for their next attempt, by ticket."""
        self._pause_timer = Timer(self._resume)
        self._reads: deque[tuple[int, asyncio.Future[None]]] = deque()
        """Each waits until the calls up to its ticket have ended."""
        self.ended: CastyError | None = None
        """The error of `end`."""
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
        """Sends a message after those that began before. `done` may be called before this returns.

        It gets a response with the status OK, REJECTED or FAILED, or one of these errors: CommitUncertainError
        if the message may take effect, or may have done so, and otherwise an error without effect.
        """
        loop, session = self._endpoint.loop, self._session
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
            (self._pause if self._paused else self._attempt)(call)
        else:
            heappush(self._waiting, (call.ticket, call))
            self._number_waiting()
        return call

    async def call(
        self, address: str, message: bytes, context: bytes | None, seconds: float, key: str | None = None
    ) -> Response:
        """Like `begin`, but returns the response and raises the error."""
        outcome: asyncio.Future[Response] = self._endpoint.loop.create_future()
        call = self.begin(address, message, context, seconds, partial(settle, outcome), key)
        try:
            return await outcome
        except asyncio.CancelledError:
            self._finish(call, CommitUncertainError("the call was cancelled"))
            raise

    async def drain(self) -> None:
        """Waits until the calls have ended that are open now. Leases and jobs need none: they expire."""
        for call in list(self._open.values()):
            if call.done is not None and call.address and not is_reserved(call.address):
                ended = asyncio.Event()
                call.done = partial(_and_set, call.done, ended)
                await ended.wait()

    def end(self, error: CastyError) -> None:
        """Ends all open calls, with this error or with CommitUncertainError. Then it closes the session."""
        self.ended = error = self.ended or error
        self._waiting.clear()
        for call in list(self._open.values()):
            text = f"the message may have taken effect, but there was no reply before the end: {error}"
            self._finish(call, CommitUncertainError(text) if call.may_have_effect else error)
        self._deadline.cancel()
        self._pause_timer.cancel()
        session, self._session = self._session, None
        if session is not None and not self._has_ended(session):
            with contextlib.suppress(CastyError):  # otherwise it ends after an idle hour
                self._route.send(OutgoingRequest(CLOSE, session=session.id), _ignore)

    def _has_ended(self, session: _Session) -> bool:
        return session.has_ended or session.cluster_id != self._route.bound_cluster_id

    def _acknowledge(self) -> None:
        """Lets the store forget large replies, because the next message may come much later."""
        session = self._session
        if session is None or self._open or self._has_ended(session):
            return
        if session.unacknowledged_bytes > UNACKNOWLEDGED_BYTES_MAX:
            self.begin("", b"", None, ACKNOWLEDGE_SECONDS, _ignore)

    # ----------------------------------------------------------------------------------- the order of reads

    @property
    def is_settled(self) -> bool:
        """Whether no message of this client can take effect any more."""
        return not self._open and not self._has_unknown_outcomes()

    def _has_unknown_outcomes(self) -> bool:
        session = self._session
        return (
            session is not None and session.last_uncertain > session.executed and not self._has_ended(session)
        )

    async def settle(self, seconds: float) -> None:
        """Waits until each earlier message has taken effect, or never will (spec SESSION-9).

        Raises NotExecutedError after `seconds`, and the error of `end`.
        """
        loop = self._endpoint.loop
        deadline = loop.time() + seconds
        try:
            if self._open:
                self._reads.append((self._last_ticket, ended := loop.create_future()))
                await self._endpoint.deadlines.wait(ended, deadline)
            if self._has_unknown_outcomes():  # a later request fences off the earlier ones
                await self.call("", b"", None, max(0.0, deadline - loop.time()))
        except (DeadlineExceededError, CommitUncertainError):
            text = f"an earlier message of this client has no outcome after {seconds:g} s"
            raise self.ended or NotExecutedError(text) from None

    def _release_reads(self) -> None:
        first_open = next(iter(self._open), inf)
        while self._reads and (self._reads[0][0] < first_open or self._reads[0][1].done()):
            resolve(self._reads.popleft()[1], None)

    # --------------------------------------------------------------------------------------------- serials

    def _number_waiting(self) -> None:
        """Numbers as many waiting calls as fit into the session. Opens a session if necessary."""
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
            if call.done is not None:
                (self._pause if self._paused else self._attempt)(call)
        self._is_numbering = False
        if waiting and not self._is_opening and (self._session is None or self._session.is_replaceable):
            self._is_opening = True
            self._endpoint.create_task(self._open_session(), eager=True)

    def _is_crowded_out(self, call: Call) -> bool:
        """Whether an unsent call has spent its budget behind other calls, rather than waiting for a leader."""
        session = self._session
        if call.session is not None or session is None or session.has_ended or self._paused:
            return False
        return self._endpoint.loop.time() >= call.start_by

    def _shed(self, call: Call) -> None:
        text = (
            f"the message was not sent: too many earlier calls of this client were in flight to answer it "
            f"within {call.seconds:g} s; retry with backoff, or use a longer timeout"
        )
        self._finish(call, OverloadedError(text))

    def _renew_waiting_budgets(self) -> None:
        now = self._endpoint.loop.time()
        for _, call in self._waiting:
            call.set_budget(now)

    async def _open_session(self) -> None:
        """Tries while calls wait. A session that is opened twice ends by itself."""
        try:
            while self.ended is None and any(call.done is not None for _, call in self._waiting):
                if await self._try_to_open():
                    break
                await self._route.leader.pause()
        except CastyError as error:
            waiting, self._waiting = self._waiting, []
            for _, call in sorted(waiting):
                self._finish(call, error)
        finally:
            self._is_opening = False
        self._number_waiting()

    async def _try_to_open(self) -> bool:
        """Raises the errors that another attempt would get, too."""
        home = self._route.bound_cluster_id
        try:
            response = await self._route.attempt(OutgoingRequest(OPEN))
        except _REFUSALS:
            raise
        except CastyError as error:
            self._opening_problem = str(error)
            return False
        self._opening_problem = ""
        self._session = _Session(response.data, home)
        self._renew_waiting_budgets()
        return True

    # -------------------------------------------------------------------------------------------- attempts

    def _attempt(self, call: Call) -> None:
        """Sends a request to the leader once."""
        session = call.session
        assert session is not None, "the call has its serial"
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
        """Takes the outcome of an attempt."""
        if call.done is None:
            return
        call.is_sent = False
        if not isinstance(outcome, Response):
            self._on_error(call, outcome)
        elif outcome.status == OUT_OF_ORDER:
            self._pause(call)
        elif outcome.status == EXPIRED:
            self._expire(call)
        elif outcome.status == OUTDATED:  # a later message has run, which waits for this one
            text = "the message has taken effect or has failed, but the cluster no longer has its reply"
            self._finish(call, CommitUncertainError(text), outcome)
        else:
            self._finish(call, outcome, outcome)

    def _on_error(self, call: Call, error: CastyError) -> None:
        if isinstance(error, _REFUSALS):
            if call.is_uncertain:
                error = CommitUncertainError(f"the message may have taken effect; a repetition failed: {error}")
            self._finish(call, error)
            self._endpoint.loop.call_soon(self._resume_first)
            return
        call.is_uncertain |= not isinstance(error, NotExecutedError)
        call.reason = str(error)
        self._pause(call)

    def _expire(self, call: Call) -> None:
        """The call waits for the next session, unless it may have taken effect in this one."""
        session = call.session
        assert session is not None, "the call has its serial"
        session.has_ended = True
        if not call.address:  # the end of the session does all that the empty request is for
            self._finish(call, Response(OK, NIL))
        elif call.is_uncertain:
            text = "the message may have taken effect; its session has ended, so its reply is unknown"
            self._finish(call, CommitUncertainError(text))
        else:
            session.end(call, None)
            call.session = None
            heappush(self._waiting, (call.ticket, call))
            self._number_waiting()

    def _finish(self, call: Call, outcome: Response | CastyError, response: Response | None = None) -> None:
        """Ends a call. `response` is that of its session, if the message has run."""
        done, call.done = call.done, None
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
        """Lets a call wait until the leader changes, or for a moment."""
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
        """Sends the paused requests again, in the order of their serials."""
        self._pause_timer.cancel()
        for ticket in sorted(self._paused):
            if (call := self._paused.pop(ticket, None)) is not None:
                self._retry(call)

    def _resume_first(self) -> None:
        """Sends the request that was early because of a refused one. If it is refused, too, the others would
        be early again."""
        if self._paused:
            self._retry(self._paused.pop(min(self._paused)))

    def _time_out_overdue(self) -> None:
        loop, calls = self._endpoint.loop, self._open
        heap = self._deadlines
        if len(heap) > 2 * len(calls):
            heapify(heap := [each for each in heap if each[1] in calls])
        for ticket in takewhile(self._last_seen.__lt__, reversed(calls)):
            heappush(heap, (calls[ticket].deadline, ticket))
        self._deadlines, self._last_seen = heap, self._last_ticket
        while heap and (heap[0][1] not in calls or heap[0][0] <= loop.time()):
            if (call := calls.get(heappop(heap)[1])) is not None:
                self._time_out(call)
        if heap and heap[0][0] < self._deadline.when:  # `done` may have begun another call
            self._deadline.set(loop, heap[0][0])

    def _time_out(self, call: Call) -> None:
        why = call.reason or self._opening_problem or "there is no answer yet"
        reason = f"within {call.seconds:g} s: {why}"
        if call.may_have_effect:
            text = f"the message may have taken effect, but there was no reply {reason}"
            self._finish(call, CommitUncertainError(text))
        elif self._is_crowded_out(call):
            self._shed(call)
        else:
            self._finish(call, NotExecutedError(f"no leader took the message {reason}"))


def _and_set(done: OutcomeCallback, ended: asyncio.Event, outcome: Response | CastyError) -> None:
    ended.set()
    done(outcome)


def _ignore(outcome: object) -> None:
    """Takes an outcome that has no caller."""
