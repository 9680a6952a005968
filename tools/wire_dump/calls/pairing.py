"""Follows requests through an input, until each has its final response or is known to have none."""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Final

from conformance import _protocol as p
from conformance.trace.record import Closed
from conformance.wire.message import Message
from conformance.wire.problem import PayloadError
from wire_dump.calls.frames import Request, RequestId, Response, requests_in, responses_in
from wire_dump.read.events import Event, FrameEvent

IN_FLIGHT_MAX: Final = 65_536
"""The maximum number of attempts to track for unfinished calls. Beyond it, the oldest call ends as it is."""
RETRY_SECONDS: Final = 10.0
"""How long after a refusal or a lost connection an equal request counts as a retry, if it has no number."""
UNANSWERED: Final = "unanswered"
DISCONNECTED: Final = "connection closed"

type _Key = tuple[int, str | None, RequestId]
"""The connection, the requester and the id of a request."""


@dataclass(slots=True, eq=False)
class Call:
    """A request with its retries. `callee`, `end` and `outcome` are those of the latest attempt."""

    request: Request
    caller: str | None
    callee: str | None
    start: float
    frame: int
    """The number of the frame with the first attempt."""
    is_wanted: bool = False
    """Whether the request of any attempt matches the tracker's filter."""
    end: float = 0.0
    outcome: str = UNANSWERED
    earlier_attempts: list[tuple[str | None, str]] = field(default_factory=list[tuple[str | None, str]])
    """The callee and the outcome of each attempt before the latest."""
    keys: list[_Key] = field(default_factory=list[_Key])
    """The key of each attempt."""

    @property
    def is_answered(self) -> bool:
        return self.outcome not in (UNANSWERED, DISCONNECTED)

    @property
    def seconds(self) -> float:
        """The time from the first attempt to the response or, without one, for which the caller waited.

        It is negative if the request has the time of a retransmission, or of another host's clock.
        """
        waited = self.end - self.start
        timeout = self.request.timeout
        return waited if self.is_answered or timeout is None else min(waited, timeout)

    @property
    def identity(self) -> Hashable:
        """What a retry has in common with the call. A session's sequence number needs no caller's name."""
        return (None if self.request.is_numbered else self.caller), self.request.identity

    def is_selected(self, since: float | None, until: float | None) -> bool:
        """Return whether the call matches the filter and starts in a time range. None means no limit."""
        is_within = (since is None or self.start >= since) and (until is None or self.start <= until)
        return self.is_wanted and is_within


class CallTracker:
    """Pairs the requests and responses of an input in bounded memory, and yields each call when it ends."""

    def __init__(self, wanted: Callable[[Event], bool] | None = None) -> None:
        self._wanted = wanted
        self._now = 0.0
        self._unfinished: OrderedDict[Call, None] = OrderedDict()
        self._attempts = 0
        """The number of attempts of the unfinished calls."""
        self._in_flight: dict[int, dict[_Key, dict[Call, tuple[int, int]]]] = {}
        """The calls that wait for each response, by connection, each with its position and the batch's size."""
        self._retryable: dict[Hashable, OrderedDict[Call, None]] = {}
        """The calls that a request with each identity would continue, oldest first."""
        self._interrupted: OrderedDict[Call, None] = OrderedDict()
        """The unnumbered calls that were refused or lost their connection, and await a retry, oldest first."""
        self._early: OrderedDict[_Key, tuple[float, Response]] = OrderedDict()
        """The responses whose requests may yet be read, because they wait behind a gap."""

    def add(self, event: Event) -> Iterator[Call]:
        """Process the next event, and yield the calls that have ended."""
        self._now = max(self._now, event.time)
        while self._interrupted and (oldest := next(iter(self._interrupted))).end < self._now - RETRY_SECONDS:
            yield self._finish(oldest)
        if isinstance(event, Closed):
            self._on_closed(event)
        elif isinstance(event, FrameEvent) and not isinstance(message := event.decoded, PayloadError):
            for id, requests in requests_in(event.frame.type, message):
                yield from self._on_requests(event, (event.connection, event.source, id), requests)
            for id, response in responses_in(event.frame.type, message):
                yield from self._on_response((event.connection, event.target, id), event.time, response)
        while self._attempts > IN_FLIGHT_MAX:
            yield self._finish(next(iter(self._unfinished)))

    def finish(self) -> Iterator[Call]:
        """Yield the calls that are unfinished at the end of the input."""
        yield from map(self._finish, list(self._unfinished))

    def _on_requests(
        self, event: FrameEvent, key: _Key, requests: list[tuple[Request, Message]]
    ) -> Iterator[Call]:
        _, _, (response_type, _) = key
        earlier = self._in_flight.get(event.connection, {}).get(key, {})
        if response_type == p.PING:
            # Keep-alive pings share one id, so a pong that was read earlier may belong to any later ping.
            # It shows that this ping was answered, but not how soon.
            if key in self._early and self._early[key][0] >= event.time:
                return
            self._early.pop(key, None)
            for call in list(earlier):
                self._finish(call)  # its pong may only be missing from the capture
        elif earlier:
            return  # a duplicate, such as the suite's proxy makes
        calls: dict[Call, tuple[int, int]] = {}
        for position, (request, part) in enumerate(requests):
            call = self._attempt(event, key, request)
            calls[call] = (position, len(requests))
            # The frame may carry other calls too, and a filter that matches those must not select this one.
            call.is_wanted |= self._wanted is None or self._wanted(
                event.narrowed(part, request.actor) if request.kind else event
            )
        self._in_flight.setdefault(event.connection, {})[key] = calls
        if (early := self._early.pop(key, None)) is not None:
            yield from self._on_response(key, *early)

    def _attempt(self, event: FrameEvent, key: _Key, request: Request) -> Call:
        """Start a call, or continue the one that the request retries."""
        call = Call(request, event.source, event.target, event.time, event.number)
        if request.identity is not None and (retried := self._retryable.get(call.identity)):
            call = next(iter(retried))
            call.earlier_attempts.append((call.callee, call.outcome))
            call.callee = event.target
            call.outcome = UNANSWERED
            self._interrupted.pop(call, None)
        self._unfinished[call] = None
        # An equal query or command is another call while this one is in flight.
        self._set_retryable(call, is_retryable=request.is_numbered)
        call.keys.append(key)
        self._attempts += 1
        return call

    def _on_response(self, key: _Key, time: float, response: Response) -> Iterator[Call]:
        calls = self._in_flight.get(key[0], {}).get(key)
        if calls is None:
            self._early[key] = (time, response)
            if len(self._early) > IN_FLIGHT_MAX:
                self._early.popitem(last=False)
            return
        for call, (position, count) in list(calls.items()):
            outcome = response.outcome_of(call.request, position, count)
            self._stop_waiting(call, key)
            if outcome.is_final or call.request.identity is None:
                call.outcome = outcome.text
                call.end = time
                yield self._finish(call)
            elif key == call.keys[-1]:  # the refusal of an earlier attempt says nothing about the latest
                self._interrupt(call, outcome.text, time)

    def _on_closed(self, event: Closed) -> None:
        # The calls stay in flight, because their responses may still be on the way.
        for key, calls in self._in_flight.get(event.connection, {}).items():
            for call in calls:
                if key == call.keys[-1] and call.outcome == UNANSWERED:
                    self._interrupt(call, DISCONNECTED, event.time)

    def _interrupt(self, call: Call, outcome: str, time: float) -> None:
        call.outcome = outcome
        call.end = time
        # A sequence number identifies a retry however late it comes. Expiry would split the slowest calls.
        if not call.request.is_numbered:
            self._interrupted[call] = None
            self._interrupted.move_to_end(call)
        self._set_retryable(call, is_retryable=True)

    def _finish(self, call: Call) -> Call:
        """Forget a call, and return it."""
        if call.outcome == UNANSWERED:
            call.end = self._now
        del self._unfinished[call]
        self._attempts -= len(call.keys)
        self._interrupted.pop(call, None)
        self._set_retryable(call, is_retryable=False)
        for key in call.keys:
            self._stop_waiting(call, key)
        return call

    def _set_retryable(self, call: Call, *, is_retryable: bool) -> None:
        if call.request.identity is None:
            return
        identity = call.identity
        if is_retryable:
            self._retryable.setdefault(identity, OrderedDict())[call] = None
        elif (calls := self._retryable.get(identity)) is not None:
            calls.pop(call, None)
            if not calls:
                del self._retryable[identity]

    def _stop_waiting(self, call: Call, key: _Key) -> None:
        connection, _, _ = key
        requests = self._in_flight.get(connection, {})
        if call in requests.get(key, {}):
            del requests[key][call]
            if not requests[key]:
                del requests[key]
            if not requests:
                del self._in_flight[connection]
