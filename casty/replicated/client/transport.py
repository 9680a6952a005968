"""`RequestSender`: the requests of one process. All of one loop iteration travel together (spec SESSION-8)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from casty.errors import CommitUncertainError, NotExecutedError
from casty.log.entries import check_size
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.replicated.protocol.requests import (
    FRAME_BYTES,
    ITEM_BYTES,
    Answer,
    OutcomeCallback,
    RequestFrame,
    decode_answers,
    outcome_of,
)
from casty.wire.messages import MessageCodec, Requests, Responses


class OutgoingRequest(NamedTuple):
    """One request, before it gets its id."""

    kind: str
    fields: tuple[object, ...] = ()
    size: int = 0
    """The most bytes that its address and its data take."""
    session: bytes = b""
    first_open: int = 0


class InFlightRequests:
    """The requests to one node that have no answer yet. `deliver` gets each frame, and its size."""

    def __init__(self, deliver: Callable[[RequestFrame, int], None]) -> None:
        self._deliver = deliver
        self._ids: Iterator[int] = count(1)
        self._calls: dict[int, OutcomeCallback] = {}
        self._items: dict[tuple[str, bytes], list[Sequence[Any]]] = {}
        """Those that wait for the next frames, by kind and session."""
        self._first_open: dict[bytes, int] = {}
        self._size = 0
        self._was_single = True
        """The last answer came alone. So the next request probably has no others to wait for."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, request: OutgoingRequest, done: OutcomeCallback) -> None:
        """Sends a request in this loop iteration. `done` may be called before this returns."""
        kind, fields, size, session, first_open = request
        if self._size + size > FRAME_BYTES:
            self.flush()
        is_first, is_alone = not self._items, self._was_single and not self._calls
        number = next(self._ids)
        self._calls[number] = done
        self._items.setdefault((kind, session), []).append((number, *fields))
        self._first_open[session] = first_open
        self._size += size + ITEM_BYTES
        if is_alone or size > FRAME_BYTES:
            self.flush()
        elif is_first:
            asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        frames = [
            RequestFrame(kind, session, self._first_open[session], items)
            for (kind, session), items in self._items.items()
        ]
        size, self._size = self._size, 0
        self._items.clear()
        self._first_open.clear()
        for frame in frames:
            self._deliver(frame, size)

    def take(self, answers: list[Answer]) -> None:
        """Ends the requests that have these answers."""
        self._was_single = len(answers) == 1
        for number, status, data in answers:
            if (done := self._calls.pop(number, None)) is not None:
                done(outcome_of(status, data))

    def abandon(self, why: str) -> None:
        """Ends all requests as uncertain. Their ids are not used again, so a late answer finds no request."""
        self.flush()
        calls, self._calls = self._calls, {}
        for done in calls.values():
            done(CommitUncertainError(why))


class RequestSender(MeshObserver):
    """The requests to other processes."""

    def __init__(self, wire: MessageCodec) -> None:
        self._wire = wire
        self._open: dict[Connection, InFlightRequests] = {}

    def send(self, connection: Connection, request: OutgoingRequest, done: OutcomeCallback) -> None:
        """Sends a request once. Raises NotExecutedError and MessageTooLargeError if it does not."""
        if connection.out.is_paused:
            raise NotExecutedError(f"node {connection.node_id} reads too slowly")
        if request.size > FRAME_BYTES:
            check_frame(request.size, connection)
        if (calls := self._open.get(connection)) is None:
            calls = self._open[connection] = InFlightRequests(partial(self._deliver, connection))
        calls.add(request, done)

    def _deliver(self, connection: Connection, frame: RequestFrame, size: int) -> None:
        connection.send(self._wire.encode(Requests(frame.encode())), flush=True)

    def take(self, connection: Connection, message: Responses) -> None:
        """Raises ProtocolError if the frame has another form."""
        answers = decode_answers(message.responses)
        if (calls := self._open.get(connection)) is not None:
            calls.take(answers)

    def waits_on(self, connection: Connection) -> bool:
        """Whether a request on this connection has no answer yet."""
        return bool(self._open.get(connection))

    def abandon(self, is_lost: Callable[[Connection], bool], why: str) -> None:
        """Ends the requests on some connections as uncertain."""
        for connection, calls in list(self._open.items()):
            if is_lost(connection):
                calls.abandon(f"node {connection.node_id} {why}")

    def connection_ended(self, connection: Connection) -> None:
        if (calls := self._open.pop(connection, None)) is not None:
            calls.abandon(f"node {connection.node_id} is no longer connected")


def check_frame(size: int, connection: Connection) -> None:
    """Raises MessageTooLargeError if the peer has told a limit for frames that `size` bytes exceed."""
    if connection.hello is not None and connection.hello.frame_max is not None:
        check_size(size, connection.hello.frame_max)
