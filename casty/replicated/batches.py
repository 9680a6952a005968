"""Requests between a client and the leader: all of one loop iteration travel in one frame (spec SESSION-8).

What must never happen: a client that asks for large responses, or does not read them, holds up the others. So
the leader takes only some of its requests at a time, and none while responses wait for it (spec MSG-10).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from types import NoneType
from typing import Any, Final

from casty.base.text import shown
from casty.errors import (
    CastyError,
    CommitUncertainError,
    MessageTooLargeError,
    NodeUnreachableError,
    NotExecutedError,
    OverloadedError,
    ProtocolError,
)
from casty.log.host import RaftHost
from casty.log.log_service import TIMEOUT_SECONDS_MAX, Submit, error_of, refusal_of, take
from casty.log.proposals import check_size
from casty.log.requests import REPLICAS, ClientRequest
from casty.network.connection import Connection
from casty.network.endpoint import TICK_SECONDS
from casty.network.mesh import MeshObserver
from casty.network.node import Node
from casty.raft.types import Index, Millis
from casty.replicated.sessions import LOST, Applied, Done, Response, Status
from casty.values.packing import has_form, is_array, pack, unpack
from casty.wire.messages import MessageCodec, Requests, Responses

BATCH_BYTES: Final = 32 << 10
"""A frame ends at about this size, which every node accepts. A larger request or response has its own."""

ITEM_BYTES: Final = 64
"""What a request or a response needs besides its data and the name of its state machine."""

ITEMS_MAX: Final = 4096
"""A frame with more requests or responses is refused, because it would block the event loop."""

TEXT_BYTES_MAX: Final = 10_000

WINDOW_START: Final = 16
WINDOW_MAX: Final = 256
WINDOW_BYTES: Final = 4 << 20
"""The leader works on so many messages and queries of one client: at first, and at most. In between, it takes
as many as give about so many bytes of responses."""

WAITING_BYTES_MAX = 64 << 20
"""So many bytes of one client's requests may wait until the leader takes them. It refuses more."""

_STATUSES: Final = {status.value: status for status in Status}
_UNKNOWN: Final = "unknown"

_REQUESTS: Final = [(int, timeout, str, int, int, int, int, bytes) for timeout in (int, NoneType)]
_RESPONSES: Final = [(int, int, str, bytes)]


class _Batch:
    """The items that wait for the next frame on one connection."""

    __slots__ = ("_connection", "_encode", "_items", "_loop", "_size")

    def __init__(self, connection: Connection, encode: Callable[[bytes], bytes]) -> None:
        self._connection = connection
        self._encode = encode
        self._items: list[list[Any]] = []
        self._size = 0
        self._loop = asyncio.get_running_loop()

    def add(self, item: list[Any], size: int, *, is_last: bool = False) -> None:
        """Queues an item; the last one leaves at once. Raises MessageTooLargeError if it fits no frame."""
        if self._size + size > BATCH_BYTES:
            self.flush()
        self._items.append(item)
        self._size += size
        if is_last or size > BATCH_BYTES:
            self.flush()
        elif len(self._items) == 1:
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        if self._items:
            items, self._items, self._size = self._items, [], 0
            self._connection.send(self._encode(pack(items)), flush=True)


class RequestSender(MeshObserver):
    """The requests of this process that have no response yet."""

    def __init__(self, wire: MessageCodec) -> None:
        self._wire = wire
        self._ids = count(1)
        self._open: dict[Connection, tuple[_Batch, dict[int, Done]]] = {}
        self._was_single = True
        """The last response came alone. So the next request probably has no others to wait for."""

    def send(self, connection: Connection, request: ClientRequest, seconds: float | None, done: Done) -> None:
        """Sends a request once. Raises NotExecutedError and MessageTooLargeError if it does not."""
        if connection.out.is_paused:
            raise NotExecutedError(f"the leader, {connection.node_id}, reads too slowly")
        if len(request.command) > BATCH_BYTES:
            check_frame(request.command, connection)
        if connection not in self._open:
            self._open[connection] = _Batch(connection, lambda data: self._wire.encode(Requests(data))), {}
        (batch, calls), number = self._open[connection], next(self._ids)
        timeout_ms = None if seconds is None or seconds > TIMEOUT_SECONDS_MAX else max(0, int(seconds * 1000))
        command, _, machine, session, serial, first_open, after = request
        item = [number, timeout_ms, machine, session, serial, first_open, after, command]
        batch.add(item, len(command) + 4 * len(machine) + ITEM_BYTES, is_last=self._was_single and not calls)
        calls[number] = done

    def take(self, connection: Connection, message: Responses) -> None:
        """Ends the requests that these responses answer."""
        items = _items("RESPONSES.responses", message.responses)
        calls = self._open[connection][1] if connection in self._open else {}
        self._was_single = len(items) == 1
        for item in items:
            if not has_form(item, _RESPONSES):
                raise _bad("RESPONSES.responses", item, "id, index, status and data")
            number, index, status, data = item
            if (done := calls.pop(number, None)) is not None:
                known = _STATUSES.get(status)
                done(_error(status, data) if known is None else Applied(index, Response(known, data)))

    def waits_on(self, connection: Connection) -> bool:
        """Whether a request on this connection has no response yet."""
        return connection in self._open and bool(self._open[connection][1])

    def abandon(self, is_lost: Callable[[Connection], bool], why: str) -> None:
        """Ends the requests on some connections as uncertain."""
        for connection in [connection for connection in self._open if is_lost(connection)]:
            batch, calls = self._open.pop(connection)
            batch.flush()
            for done in calls.values():
                done(CommitUncertainError(f"node {connection.node_id} {why}"))

    def connection_ended(self, connection: Connection) -> None:
        self.abandon(lambda each: each is connection, "is no longer connected")


def check_frame(command: bytes, connection: Connection) -> None:
    """Raises MessageTooLargeError if the peer has told a limit for frames that the command exceeds."""
    if connection.hello is not None and connection.hello.frame_max is not None:
        check_size(command, connection.hello.frame_max)


def _error(status: str, data: bytes) -> CastyError:
    code = {"code": "not_executed", "final": True} if status == _UNKNOWN else {"code": status}
    return error_of({**code, "text": data.decode(errors="replace")})


class RequestHandler(MeshObserver):
    """Passes the requests of other processes to the log, and answers them."""

    def __init__(
        self, node: Node, host: RaftHost, submit: Submit, query: Callable[[bytes, Done], None]
    ) -> None:
        self._node = node
        self._host = host
        self._submit = submit
        self._query = query
        self._callers: dict[Connection, _Caller] = {}

    def take(self, connection: Connection, message: Requests) -> None:
        """Raises ProtocolError if one of the requests has another form."""
        requests = [_request(item) for item in _items("REQUESTS.requests", message.requests)]
        if connection not in self._callers:
            self._callers[connection] = _Caller(self._node, connection, partial(self._begin, connection))
        self._callers[connection].take(requests)

    def _begin(self, connection: Connection, request: ClientRequest, seconds: float | None, done: Done) -> None:
        is_member = connection.hello is not None and connection.hello.member
        try:
            if connection.caller is not None:
                self._host.mesh.gate.check_machine(connection, request.machine)
            if request.session == 0 and request.machine == REPLICAS:
                self._query(request.command, done)
            else:
                take(self._host, self._submit, request, seconds, done, is_member=is_member)
        except CastyError as error:
            done(error)

    def connection_ended(self, connection: Connection) -> None:
        self._callers.pop(connection, None)


class _Caller:
    """The requests of one connection. They begin in their order."""

    def __init__(
        self, node: Node, connection: Connection, begin: Callable[[ClientRequest, float | None, Done], None]
    ) -> None:
        self._node = node
        self._out = connection.out
        self._begin = begin
        self._batch = _Batch(connection, lambda data: node.wire.encode(Responses(data)))
        self._waiting: deque[tuple[int, float | None, ClientRequest]] = deque()
        self._waiting_bytes = 0
        self._open = 0
        self._window = WINDOW_START
        """A message or a query for a replicated actor waits while so many requests are open. Other commands do
        not, because the leader must see them to refuse them in time."""
        self._is_due = False

    def take(self, requests: list[tuple[int, float | None, ClientRequest]]) -> None:
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self._open += len(requests)
            for number, _, _ in requests:
                self._respond(number, OverloadedError("too many requests of this client wait"))
            return
        self._waiting += requests
        self._waiting_bytes += sum([len(request.command) + ITEM_BYTES for _, _, request in requests])
        if not self._is_due:
            self._begin_waiting()

    def _begin_waiting(self) -> None:
        waiting, out, self._is_due = self._waiting, self._out, True
        while waiting and not out.is_closed:
            if out.is_paused:
                self._node.create_task(self._wait_for_reader())
                return
            if self._open >= self._window and waiting[0][2].machine == REPLICAS:
                break
            number, seconds, request = waiting.popleft()
            self._waiting_bytes -= len(request.command) + ITEM_BYTES
            self._open += 1
            self._begin(request, seconds, partial(self._respond, number))
        self._is_due = False

    async def _wait_for_reader(self) -> None:
        try:
            if self._out.is_paused and not self._out.is_closed:
                await self._out.wait_writable(lambda: None)
        except NodeUnreachableError:  # the connection has ended, or the client has read nothing for long
            await asyncio.sleep(TICK_SECONDS)
        self._begin_waiting()

    def _respond(self, number: int, outcome: Applied | CastyError) -> None:
        if isinstance(outcome, Applied):
            index, (status, data) = outcome.index, outcome.response
            item = [number, index, status, data]
        else:
            refusal = refusal_of(outcome)
            index, data = Index(0), refusal["text"].encode(errors="replace")[:TEXT_BYTES_MAX]
            item = [number, index, _UNKNOWN if "final" in refusal else refusal["code"], data]
        size = len(data) + ITEM_BYTES
        self._open -= 1
        if size * self._window > WINDOW_BYTES:
            self._window = max(1, WINDOW_BYTES // size)
        elif self._waiting and self._window < WINDOW_MAX:
            self._window += 1
        if self._waiting and not self._is_due:
            self._is_due = True
            self._node.loop.call_soon(self._begin_waiting)
        try:
            self._batch.add(item, size, is_last=not self._open and not self._waiting)
        except MessageTooLargeError as error:
            data = LOST + f"the result cannot be sent: {error}".encode()
            self._batch.add([number, index, Status.FAILED, data], len(data) + ITEM_BYTES)


def _request(item: Any) -> tuple[int, float | None, ClientRequest]:
    if has_form(item, _REQUESTS):
        number, timeout_ms, machine, session, serial, first_open, after, command = item
        if not (number | (timeout_ms or 0) | session | serial | first_open | after) >> 63:
            request = ClientRequest(command, Millis(0), machine, session, serial, first_open, after)
            return number, None if timeout_ms is None else timeout_ms / 1000, request
    expected = "id, timeout_ms, machine, session, serial, first_open, after and command"
    raise _bad("REQUESTS.requests", item, expected)


def _items(field: str, data: bytes) -> list[Any]:
    try:
        items = unpack(data)
    except Exception:
        items = data
    if not is_array(items) or len(items) > ITEMS_MAX:
        raise _bad(field, items, f"msgpack of an array of at most {ITEMS_MAX:,} items")
    return items


def _bad(field: str, value: object, expected: str) -> ProtocolError:
    return ProtocolError("BAD_PAYLOAD", "SESSION-8", f"{field} holds {shown(value)}; expected {expected}")
