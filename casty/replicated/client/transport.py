"""Batches the requests made in one event loop iteration into frames (spec SESSION-8)."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from casty.errors import CommitUncertainError, NotExecutedError
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.raft_host.entries import check_size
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
    """A request that has not been assigned an id yet."""

    kind: str
    fields: tuple[object, ...] = ()
    size: int = 0
    """An upper bound on the encoded size of the address and payload, in bytes."""
    session: bytes = b""
    first_open: int = 0


class InFlightRequests:
    """Tracks the unanswered requests to one node. `deliver` is called with each frame and its size."""

    def __init__(self, deliver: Callable[[RequestFrame, int], None]) -> None:
        self._deliver = deliver
        self._ids: Iterator[int] = count(1)
        self._calls: dict[int, OutcomeCallback] = {}
        self._items: dict[tuple[str, bytes], list[Sequence[Any]]] = {}
        """The requests buffered for the next flush, by kind and session."""
        self._first_open: dict[bytes, int] = {}
        self._size = 0
        self._was_single = True
        """Whether the last frame held only one response, which suggests too little load for batching."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, request: OutgoingRequest, done: OutcomeCallback) -> None:
        """Send a request now or with the next batch. `done` may be called before this returns."""
        kind, fields, size, session, first_open = request
        if self._size + size > FRAME_BYTES:
            self.flush()
        is_first = not self._items
        is_alone = self._was_single and not self._calls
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
        size = self._size
        self._size = 0
        self._items.clear()
        self._first_open.clear()
        for frame in frames:
            self._deliver(frame, size)

    def receive(self, answers: list[Answer]) -> None:
        """Complete the requests that `answers` respond to."""
        self._was_single = len(answers) == 1
        for number, status, data in answers:
            done = self._calls.pop(number, None)
            if done is not None:
                done(outcome_of(status, data))

    def abandon(self, why: str) -> None:
        """Fail all requests with CommitUncertainError. Ids are never reused, so late responses are ignored."""
        self.flush()
        calls = self._calls
        self._calls = {}
        for done in calls.values():
            done(CommitUncertainError(why))


class RequestSender(MeshObserver):
    """Sends requests to other nodes and matches the responses to them."""

    def __init__(self, wire: MessageCodec) -> None:
        self._wire = wire
        self._open: dict[Connection, InFlightRequests] = {}

    def send(self, connection: Connection, request: OutgoingRequest, done: OutcomeCallback) -> None:
        """Send a request once. Raises NotExecutedError or MessageTooLargeError if it cannot be sent."""
        if connection.out.is_paused:
            raise NotExecutedError(f"node {connection.node_id} reads too slowly to accept more messages")
        if request.size > FRAME_BYTES:
            check_frame(request.size, connection)
        calls = self._open.get(connection)
        if calls is None:
            calls = self._open[connection] = InFlightRequests(partial(self._deliver, connection))
        calls.add(request, done)

    def _deliver(self, connection: Connection, frame: RequestFrame, size: int) -> None:
        connection.send(self._wire.encode(Requests(frame.encode())), flush=True)

    def receive(self, connection: Connection, message: Responses) -> None:
        """Handle a frame of responses. Raises ProtocolError if it is malformed."""
        answers = decode_answers(message.responses)
        calls = self._open.get(connection)
        if calls is not None:
            calls.receive(answers)

    def waits_on(self, connection: Connection) -> bool:
        """Return whether any request is in flight on `connection`."""
        return bool(self._open.get(connection))

    def abandon(self, is_lost: Callable[[Connection], bool], why: str) -> None:
        """Fail the requests on every connection that matches `is_lost` with CommitUncertainError."""
        for connection, calls in list(self._open.items()):
            if is_lost(connection):
                calls.abandon(f"node {connection.node_id} {why}")

    def connection_ended(self, connection: Connection) -> None:
        calls = self._open.pop(connection, None)
        if calls is not None:
            calls.abandon(f"node {connection.node_id} is no longer connected")


def check_frame(size: int, connection: Connection) -> None:
    """Raise MessageTooLargeError if `size` bytes exceed the frame limit that the peer advertised."""
    if connection.hello is not None and connection.hello.frame_max is not None:
        check_size(size, connection.hello.frame_max)
