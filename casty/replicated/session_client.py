"""`SessionClient` executes the commands of one process on the replicated log, each exactly once.

How it works. The client opens a session before its first command; each command has the next serial number. It
sends a command to the leader, and again to the next leader until it has a response. Members recognise the
copies (`casty.replicated.sessions`). Commands that wait for a leader are sent again in the order of their
serials. So are commands that an overloaded leader has refused, but only some at a time (`SendWindow`).

A command needs no task and no timer of its own: each step is a callback.

What must never happen:

- a command takes effect after a later one of this client. So members execute the requests of a session in the
  order of their serials only, and a new session begins when the old one has no open request;
- a request goes to another cluster than that of its session, where its number may be another client's.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from math import inf
from typing import Final, Protocol

from casty.base.open_requests import OpenRequests
from casty.base.timer import Timer
from casty.errors import (
    CastyError,
    CommitUncertainError,
    DiskFullError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ReentrancyError,
    ResultLostError,
    SerializationError,
)
from casty.log.compatibility import UnknownMachineError
from casty.log.requests import SESSIONS, ClientRequest
from casty.raft.types import ClusterId, Index, Millis
from casty.replicated.lease_table import LEASES
from casty.replicated.sessions import LARGE_BYTES, LOST, Applied, Done, Limits, Response, Status
from casty.values.packing import pack

PAUSE_SECONDS = 0.05
"""A call waits so long before its next attempt, unless another leader becomes known."""

LAST_SHARE: Final = 0.1
"""A command stops waiting for an overloaded leader when only this share of its timeout is left. A later attempt
would often end as uncertain."""

SENT_MAX = 1000
"""So many commands of a session may be sent, counted from the first one without a response; others wait. A
session must not forget a response before its client has it (`Limits.responses`)."""

IDLE_SECONDS = 1800.0
"""A session that was not used for so long is replaced, because members may soon end it (`Limits.idle`)."""

_UNKNOWN: Final = Millis(0)
"""The time of a request that no leader has appended."""


_OPEN: Final = ClientRequest(pack(None), _UNKNOWN, SESSIONS)
"""Opens a session."""

_EXPIRED: Final = Applied(Index(0), Response(Status.EXPIRED))

_REFUSALS: Final = (
    SerializationError,
    MessageTooLargeError,
    ReentrancyError,
    UnknownMachineError,
    DiskFullError,
)
"""The errors of a request that was certainly not appended, and that another attempt would get, too."""


class Route(Protocol):
    """The way to the leader."""

    @property
    def home(self) -> ClusterId | None:
        """The cluster that gets the requests now."""
        ...

    def send(self, request: ClientRequest, seconds: float | None, done: Done) -> None:
        """Sends a request once. Either raises a CastyError or calls `done`, once. `seconds` is how long the
        client still waits."""


class SendWindow:
    """Counts the requests of a client, and limits them while the leader is overloaded.

    After a refusal the client sends in rounds. A round begins when all requests have their answers, because a
    request has no effect while an earlier one of its session is missing. A round has twice as many requests as
    the leader has executed in the one before, and at least one. So the leader must refuse few requests.
    """

    def __init__(self) -> None:
        self.is_limited = False
        self.unanswered = 0
        self.executed = 0
        """In this round."""

    def limit(self) -> None:
        """Notes that the leader has refused a request because it is overloaded."""
        if not self.is_limited:
            self.is_limited, self.executed = True, 0

    def release(self, waiting: int) -> int:
        """How many of the waiting requests may be sent now. The limit ends when all of them may."""
        if not self.is_limited:
            return waiting
        if self.unanswered:
            return 0
        size, self.executed = max(1, 2 * self.executed), 0
        self.is_limited = size < waiting
        return min(size, waiting)


class _Session:
    """A session of this node, and the numbers of its requests."""

    def __init__(self, number: int, cluster_id: ClusterId | None, now: float) -> None:
        self.number = number
        self.cluster_id = cluster_id
        """Its number means nothing in another cluster."""
        self.has_ended = False
        self.large_bytes = 0
        """The size of the responses that members keep, although this node has them."""
        self._used = now
        """When it got its latest request, by the clock of the event loop."""
        self._last = 0
        self._open: OrderedDict[int, None] = OrderedDict()
        """The requests without a response, in order. In a dict, the first would soon be slow to find."""
        self._given_up: dict[int, int] = {}
        """Requests without a response that nothing waits for, each with the one before it."""

    def is_over(self, now: float) -> bool:
        """Whether another session must replace it. Its open requests end first, so that they keep their
        order."""
        return not self._open and (self.has_ended or (self._last > 0 and now - self._used > IDLE_SECONDS))

    def acknowledgement(self) -> ClientRequest | None:
        """A request without effect that lets members forget large responses; None if none is needed now."""
        if self._open or self.has_ended or self.large_bytes <= LARGE_BYTES:
            return None
        self.large_bytes = 0
        return ClientRequest(pack(None), _UNKNOWN, LEASES, self.number, 0, self._last + 1)

    def begin(self, command: bytes, machine: str, now: float) -> ClientRequest | None:
        """Numbers one more request. Returns None if it must wait for a response to one of the others."""
        requests, serial = self._open, self._last + 1
        first_open = next(iter(requests), serial)
        if self.has_ended or serial - first_open >= SENT_MAX:
            return None
        before = next(reversed(requests), 0)
        requests[serial] = None
        self._last, self._used = serial, now
        if first_open == serial:
            self.large_bytes = 0
        return ClientRequest(command, _UNKNOWN, machine, self.number, serial, first_open, before)

    def again(self, request: ClientRequest) -> ClientRequest:
        """The same request, with what has changed since it was sent: others were executed or given up."""
        first_open, before = next(iter(self._open)), request.after
        while before in self._given_up:
            before = self._given_up[before]
        return request._replace(first_open=first_open, after=before if before >= first_open else 0)

    def end(self, request: ClientRequest, *, is_executed: bool) -> None:
        """The request has a response, or nothing waits for it any longer."""
        del self._open[request.serial]
        if not is_executed:
            self._given_up[request.serial] = request.after
        if self._given_up and len(self._given_up) > len(self._open):
            # `again` needs only those after the first open one.
            first_open = next(iter(self._open), self._last)
            self._given_up = {each: before for each, before in self._given_up.items() if each > first_open}


class Command:
    """One call, and what is known about its attempts."""

    __slots__ = (
        "deadline",
        "done",
        "is_held",
        "is_sent",
        "is_uncertain",
        "reason",
        "request",
        "seconds",
        "session",
        "ticket",
    )

    def __init__(self, request: ClientRequest, seconds: float, deadline: float, done: Done) -> None:
        self.request = request
        self.seconds = seconds
        self.deadline = deadline
        """By the clock of the event loop."""
        self.done: Done | None = done
        """None after the end of the call."""
        self.ticket = 0
        """The order of the calls. A command keeps it when its session ends."""
        self.session: _Session | None = None
        """None while the command waits for its serial."""
        self.is_sent = False
        """An attempt has no answer yet."""
        self.is_uncertain = False
        """An earlier attempt may have been appended."""
        self.is_held = False
        """The latest wait was for an overloaded leader."""
        self.reason = ""
        """Why the last attempt has failed."""


class SessionClient:
    """The session of one process, and its open commands."""

    def __init__(self, route: Route) -> None:
        self.on_request: Callable[[Done, ClientRequest], None] | None = None
        """For `casty.testing`: called with each request that may be sent, and the `done` of its call."""
        self._route = route
        self._session: _Session | None = None
        self._open: OpenRequests[Command] = OpenRequests()
        self._deadline = Timer(self._end_overdue)
        self._waiting: list[tuple[int, Command]] = []
        """A heap of the commands that wait for their serials."""
        self._is_numbering = False
        self._opening: Command | None = None
        self._opening_home: ClusterId | None = None
        self._paused: dict[int, Command] = {}
        """The commands that wait for their next attempt, by ticket."""
        self._pause_timer = Timer(self._resume)
        self._window = SendWindow()
        self._ended: CastyError | None = None
        self._loop: asyncio.AbstractEventLoop

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def begin(self, command: bytes, machine: str, seconds: float, done: Done) -> Command:
        """Executes a command after those that began before. `done` gets its response, or an error of `execute`.

        The status of the response is OK or FAILED. `done` may be called before this returns.
        """
        now = self._loop.time()
        call = Command(ClientRequest(command, _UNKNOWN, machine), seconds, now + seconds, done)
        call.ticket = self._open.open(None, call, call.deadline)
        if call.deadline < self._deadline.when:
            self._deadline.set(self._loop, call.deadline)
        session = self._session
        if self._ended is not None:
            self._finish(call, self._ended)
        elif session is None or self._waiting or session.is_over(now) or not self._number(session, call, now):
            heappush(self._waiting, (call.ticket, call))
            self._number_waiting()
        return call

    def give_up(self, call: Command) -> None:
        """Ends a call without an outcome. It may take effect until a later one does."""
        if call.done is not None:
            call.done = _ignore
            self._finish(call, _EXPIRED)

    def end(self, error: CastyError) -> None:
        """Ends all open calls: with this error, or with CommitUncertainError if the command may take effect."""
        self._ended = error = self._ended or error
        self._waiting.clear()
        for call in self._open.drain():
            text = f"the command may have taken effect, but there was no result before the end: {error}"
            self._finish(call, CommitUncertainError(text) if call.is_sent or call.is_uncertain else error)
        self._paused.clear()
        self._deadline.cancel()
        self._pause_timer.cancel()

    def acknowledge(self) -> None:
        """Lets the members forget large responses, because the next command may come much later."""
        session = self._session
        if (
            session is not None
            and session.cluster_id == self._route.home
            and (request := session.acknowledgement())
        ):
            self._send(request, None, _ignore)

    def follow_leader(self) -> None:
        """Sends the paused requests, because there is a new leader."""
        self._window.is_limited = False
        self._resume()

    # --------------------------------------------------------------------------------------------- serials

    def _number(self, session: _Session, call: Command, now: float) -> bool:
        """Gives a command its serial, and sends it. Returns False if the session has no room."""
        request = session.begin(call.request.command, call.request.machine, now)
        if request is None:
            return False
        call.session, call.request = session, request
        if self.on_request is not None and call.done is not None:
            self.on_request(call.done, request)
        if self._paused:
            self._pause(call)  # the others go first
        else:
            self._attempt(call)
        return True

    def _number_waiting(self) -> None:
        """Numbers as many waiting commands as fit into the session. Opens a session if necessary."""
        if self._is_numbering:
            return
        self._is_numbering, waiting, now = True, self._waiting, self._loop.time()
        while waiting:
            ticket, call = heappop(waiting)
            session = self._session
            if call.done is not None and (
                session is None or session.is_over(now) or not self._number(session, call, now)
            ):
                heappush(waiting, (ticket, call))
                break
        self._is_numbering = False
        if waiting and self._opening is None and (self._session is None or self._session.is_over(now)):
            self._opening = Command(_OPEN, inf, inf, self._opened)
            self._attempt(self._opening)

    def _opened(self, outcome: Applied | CastyError) -> None:
        """If the session cannot be opened, the commands that wait for it get the error."""
        self._opening = None
        if isinstance(outcome, Applied):
            self._session = _Session(outcome.index, self._opening_home, self._loop.time())
            return
        waiting, self._waiting = self._waiting, []
        for _, call in sorted(waiting):
            self._finish(call, outcome)

    # -------------------------------------------------------------------------------------------- attempts

    def _attempt(self, call: Command) -> None:
        """Sends a request to the leader once."""
        call.is_sent = True
        self._window.unanswered += 1
        session = call.session
        if session is None:
            self._opening_home, call.is_uncertain = self._route.home, False  # a spare session is harmless
        elif session.has_ended or session.cluster_id != self._route.home:
            self._answer(call, _EXPIRED)
            return
        # The leader must not refuse a repeat by its timeout: only the response ends the uncertainty.
        seconds = None if call.is_uncertain or session is None else call.deadline - self._loop.time()
        self._send(call.request, seconds, partial(self._answer, call))

    def _send(self, request: ClientRequest, seconds: float | None, done: Done) -> None:
        try:
            self._route.send(request, seconds, done)
        except CastyError as error:
            done(error)

    def _answer(self, call: Command, outcome: Applied | CastyError) -> None:
        """Takes the outcome of an attempt."""
        if not call.is_sent or self._ended is not None:
            return
        self._note_answered(call)
        if not isinstance(outcome, Applied):
            self._note_error(call, outcome)
        elif (status := outcome.response.status) is Status.EARLY:
            self._pause(call)
        elif status is Status.EXPIRED:
            self._expire(call)
        else:
            self._window.executed += 1
            self._finish(call, outcome if status is Status.OK else _checked(outcome), outcome)
        window = self._window
        if window.is_limited and window.executed and not window.unanswered:
            self._loop.call_soon(self._resume)  # the next round needs no pause

    def _note_answered(self, call: Command) -> None:
        call.is_sent = False
        self._window.unanswered -= 1

    def _note_error(self, call: Command, error: CastyError) -> None:
        if isinstance(error, _REFUSALS):
            if call.is_uncertain:
                error = CommitUncertainError(f"the command may have taken effect; a repetition failed: {error}")
            self._finish(
                call, NotExecutedError(str(error)) if isinstance(error, UnknownMachineError) else error
            )
            return
        if isinstance(error, OverloadedError):
            self._window.limit()
        elif not isinstance(error, NotExecutedError):
            call.is_uncertain = True
        call.reason = str(error)
        self._pause(call)

    def _expire(self, call: Command) -> None:
        """The command waits for the next session, unless it may have taken effect in this one."""
        session = call.session
        assert session is not None, "a request that opens a session has none"
        session.has_ended = True
        if call.is_uncertain:
            text = "the command may have taken effect; its session has ended, so its result is unknown"
            self._finish(call, CommitUncertainError(text))
            return
        session.end(call.request, is_executed=False)
        call.session = None
        heappush(self._waiting, (call.ticket, call))
        self._number_waiting()

    def _finish(self, call: Command, outcome: Applied | CastyError, executed: Applied | None = None) -> None:
        """Ends a call. `executed` is the response, if the command has taken effect."""
        done, call.done = call.done, None
        if done is None:
            return
        if call.is_sent:
            self._note_answered(call)
        self._open.close(None, call.ticket)
        if self._paused:
            self._paused.pop(call.ticket, None)
        if (session := call.session) is not None:
            session.end(call.request, is_executed=executed is not None)
            if executed is not None:
                session.large_bytes += len(executed.response.data)
        done(outcome)
        if self._waiting:
            self._number_waiting()

    # --------------------------------------------------------------------------------- pauses and deadlines

    def _pause(self, call: Command) -> None:
        """Lets a command wait until the leader changes, or for a moment."""
        call.is_held = self._window.is_limited
        self._paused[call.ticket] = call
        if self._pause_timer.when == inf:
            self._pause_timer.set(self._loop, self._loop.time() + PAUSE_SECONDS)

    def _resume(self) -> None:
        """Sends paused requests again, in the order of their serials."""
        now, paused = self._loop.time(), self._paused
        self._pause_timer.cancel()
        for call in list(paused.values()):
            if call.is_held and not call.is_uncertain and now >= call.deadline - call.seconds * LAST_SHARE:
                self._finish(call, self._timeout(call))
        for ticket in sorted(paused)[: self._window.release(len(paused))]:
            if (next_call := paused.pop(ticket, None)) is not None:
                if next_call.session is not None:
                    next_call.request = next_call.session.again(next_call.request)
                self._attempt(next_call)
        if paused:
            self._pause_timer.set(self._loop, now + PAUSE_SECONDS)

    def _end_overdue(self) -> None:
        for call in self._open.overdue(self._loop.time()):
            self._finish(call, self._timeout(call))
        self._deadline.set(self._loop, self._open.next_deadline())

    def _timeout(self, call: Command) -> CastyError:
        """The error of a command that got no response in time."""
        why = (
            call.reason
            or (self._opening.reason if self._opening is not None else "")
            or "there is no answer yet"
        )
        reason = f"within {call.seconds:g} s: {why}"
        if call.is_sent or call.is_uncertain:
            return CommitUncertainError(f"the command may have taken effect, but there was no result {reason}")
        if call.is_held or self._window.is_limited:
            why = call.reason or "earlier commands of this node wait; nothing was appended"
            return OverloadedError(f"the leader has too much to do for a timeout of {call.seconds:g} s: {why}")
        return NotExecutedError(f"no leader took the command {reason}")


def _checked(applied: Applied) -> Applied | ResultLostError:
    """The response to a command that has taken effect, or the error if it has no result."""
    status, data = applied.response
    if status is Status.OUTDATED:  # a later request was executed, which waits for this one
        why = f"the cluster keeps only {Limits().size:,} bytes of results for this node"
    elif data.startswith(LOST):
        why = data.removeprefix(LOST).decode(errors="replace")
    else:
        return applied
    return ResultLostError(f"the command has taken effect, but {why}")


def _ignore(outcome: object) -> None:
    """Takes an outcome that has no caller."""
