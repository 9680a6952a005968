"""The session table: it lets each request of a client take effect once, however often it arrives. Pure.

A client that gets no response sends its request again, perhaps to another leader, so the log may hold it twice
(paper §8, thesis §6.3). Every member keeps this table, and each reaches the same decision from the log alone:

    serial   1 ── 2 ── 3 ── 4 ── 5 ── 6 ── 7 ── 8
             answered  │ first_open   │ last    │
                       └ responses ───┘         └ early if it comes after 7, which is missing

A session executes its requests in the order of their serials. Each names the one that comes before it, so the
client can leave out those that it has given up. These have no effect any more once a later one is executed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from operator import itemgetter
from typing import Any, Final, NamedTuple

from casty.errors import CastyError
from casty.log.requests import ClientRequest, are_counts
from casty.raft.types import Index, Millis
from casty.values.packing import is_array, pack, unpack


class Status(StrEnum):
    """How a request ended on the members that applied it."""

    OK = "ok"
    """The data is what the state machine returned, encoded."""
    FAILED = "failed"
    """The state machine raised. The data is the text."""
    EXPIRED = "expired"
    """There is no such session, or no longer. This entry has had no effect; an earlier one may have had one."""
    OUTDATED = "outdated"
    """The client had given up on the request, or its response is forgotten. This entry has had no effect."""
    EARLY = "early"
    """The request before it is missing. This entry has had no effect; the client repeats both."""


class Response(NamedTuple):
    """What a client gets for a request."""

    status: Status
    data: bytes = b""


@dataclass(slots=True)  # created for each command, and a frozen one takes five times as long
class Applied:
    """What the caller of a proposal gets when its command is committed and applied."""

    index: Index
    response: Response
    """For a request of a session; otherwise that of None."""
    result: object = None
    """What the state machine returned."""


type Done = Callable[[Applied | CastyError], None]
"""Takes the outcome of a request."""

FORGET_EVERY: Final = 64
"""A session forgets responses after so many requests, and before its responses are read. To do it after each
request would take longer."""

LARGE_BYTES: Final = 1 << 16
"""A session with more bytes of responses forgets the unwanted ones at once."""

LOST: Final = b"ResultLostError: "
"""Begins the data of a FAILED response to a command that took effect, but whose result cannot be sent."""


class Limits(NamedTuple):
    """How much the table holds. A log entry carries them, so that all members have the same (SESSION-5)."""

    sessions: int = 1024
    """Beyond that, the session that was used least recently ends."""
    idle: Millis = Millis(3_600_000)
    """A session ends when it was not used for so long, by the time of the log."""
    responses: int = 1024
    """Beyond that, a session forgets its oldest response."""
    size: int = 64 << 20
    """The most bytes of responses that a session keeps."""

    @classmethod
    def read(cls, data: bytes) -> Limits:
        """The limits in the request that opens a session. Raises ValueError if there are none."""
        limits = unpack(data)
        if not is_array(limits) or len(limits) != 4 or not are_counts(limits):
            msg = f"the limits of sessions are {limits!r:.200}; expected four integers"
            raise ValueError(msg)
        sessions, idle, responses, size = limits
        return cls(sessions, Millis(idle), responses, size)


_UNLIMITED: Final = Limits(responses=1 << 63, size=1 << 63)


class Session:
    """One client: the requests that it has executed, and the responses that it may ask for again."""

    __slots__ = ("first_open", "last", "limits", "responses", "size", "used")

    def __init__(self, used: Millis) -> None:
        self.used = used
        """The time of the log when the client last sent a request."""
        self.limits = _UNLIMITED
        """Those at its last command. New ones do not change it before the next."""
        self.last = 0
        """The highest serial that was executed."""
        self.first_open = 1
        """The lowest serial whose response the client may still want."""
        self.responses: list[tuple[int, Response]] = []
        """With their serials, in this order. `forget` must be called before they are read."""
        self.size = 0
        """The bytes of all responses."""

    def forget(self) -> None:
        """Forgets the responses that the client no longer wants, and the oldest ones beyond the limits."""
        responses, limits = self.responses, self.limits
        unwanted = max(bisect_left(responses, self.first_open, key=_SERIAL), len(responses) - limits.responses)
        self.size -= sum([len(response.data) for _, response in responses[:unwanted]])
        del responses[:unwanted]
        while self.size > limits.size:
            self.size -= len(responses.pop(0)[1].data)

    def earlier_response(self, serial: int) -> Response:
        """The response to a request that came before."""
        self.forget()
        return next((response for each, response in self.responses if each == serial), _OUTDATED)


class Sessions:
    """All sessions, the least recently used first."""

    def __init__(self) -> None:
        self.limits = Limits()
        self._sessions: OrderedDict[int, Session] = OrderedDict()
        self._next_end = Millis(0)
        """No session ends before this time of the log, except by the limit of their number."""

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, number: int) -> bool:
        return number in self._sessions

    def last_serial(self, number: int) -> int | None:
        """The highest serial that a session has executed; None if it is not open."""
        session = self._sessions.get(number)
        return None if session is None else session.last

    def open(self, number: int, time: Millis, limits: Limits) -> None:
        """Opens a session. Its number is the index of the entry, which no other session ever has."""
        self.limits = limits
        self._sessions[number] = Session(time)
        self._expire(time)

    def earlier_response(self, request: ClientRequest, time: Millis) -> Response | None:
        """The response to a request that must not be executed now; None for one that must be."""
        if time >= self._next_end:
            self._expire(time)
        _, _, _, number, serial, first_open, after = request
        session = self._sessions.get(number)
        if session is None:
            return _EXPIRED
        self._sessions.move_to_end(number)  # the last one is the most recently used
        session.used = time
        if session.limits is not self.limits:
            session.forget()
            session.limits = self.limits
        if first_open > session.first_open:
            session.first_open = first_open
        last = session.last
        if serial <= last:
            return session.earlier_response(serial)
        return None if after <= last else EARLY

    def executed(self, request: ClientRequest, response: Response) -> None:
        """Keeps the response to a request that was executed."""
        session, serial = self._sessions[request.session], request.serial
        session.last = serial
        session.responses.append((serial, response))
        session.size += len(response.data)
        if session.size > min(LARGE_BYTES, self.limits.size) or not serial % FORGET_EVERY:
            session.forget()

    def _expire(self, time: Millis) -> None:
        sessions, limits = self._sessions, self.limits
        while sessions:
            oldest = next(iter(sessions))
            self._next_end = Millis(sessions[oldest].used + limits.idle + 1)
            if len(sessions) <= limits.sessions and time < self._next_end:
                return
            del sessions[oldest]

    # ------------------------------------------------------------------------------------------ in snapshots

    def dump(self) -> list[object]:
        """The table as plain values, for a snapshot."""
        for session in self._sessions.values():
            session.forget()
        return [
            list(self.limits),
            [
                [
                    number,
                    session.used,
                    session.last,
                    session.first_open,
                    [[serial, status, data] for serial, (status, data) in session.responses],
                ]
                for number, session in self._sessions.items()
            ],
        ]

    @classmethod
    def load(cls, dumped: object) -> Sessions:
        """The table of a snapshot. Raises ValueError for anything that `dump` does not return."""
        made = cls()
        rows: Any = dumped  # every other form raises one of these errors
        try:
            limits, sessions = rows
            made.limits = Limits.read(pack(limits))
            for number, used, last, first_open, responses in sessions:
                session = made._sessions[int(number)] = Session(Millis(int(used)))
                session.last, session.first_open = int(last), int(first_open)
                for serial, status, data in responses:
                    session.responses.append((int(serial), Response(Status(status), bytes(data))))
                    session.size += len(data)
        except (TypeError, ValueError) as error:
            msg = f"its session table is invalid: {error}"
            raise ValueError(msg) from None
        return made


_SERIAL: Final = itemgetter(0)
"""Of a response in a session."""

_EXPIRED: Final = Response(Status.EXPIRED)
_OUTDATED: Final = Response(Status.OUTDATED)
EARLY: Final = Response(Status.EARLY)
NOTHING: Final = Response(Status.OK, b"\xc0")
"""The response for None."""
