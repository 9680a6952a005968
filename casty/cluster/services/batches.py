"""Commands between a client and the leader: all of one loop iteration travel in one frame (spec SESSION-8)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

from casty.base.text import shown
from casty.cluster.network.connection import Connection
from casty.cluster.network.mesh import MeshObserver
from casty.cluster.node.node import Node
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.services.log_service import TIMEOUT_SECONDS_MAX, Submit, error_of, refusal_of, take
from casty.errors import CastyError, CommitUncertainError, MessageTooLargeError, NotExecutedError, ProtocolError
from casty.raft.types import Millis
from casty.replication.requests import ClientRequest, are_counts
from casty.replication.sessions import LOST, Applied, Done, Response, Status
from casty.wire.messages import MessageCodec, Requests, Responses
from casty.wire.packing import is_array, pack, unpack

BATCH_BYTES: Final = 32 << 10
"""A frame ends at about this size, which every node accepts. A larger request or response has its own."""

ITEM_BYTES: Final = 64
"""What a request or a response needs besides its data and the name of its state machine."""

TEXT_BYTES_MAX: Final = 10_000

_STATUSES: Final = {status.value: status for status in Status}
_UNKNOWN: Final = "unknown"


class _Batch:
    """The items that wait for the next frame on one connection."""

    __slots__ = ("_connection", "_encode", "_items", "_loop", "_size")

    def __init__(self, connection: Connection, encode: Callable[[bytes], bytes]) -> None:
        self._connection = connection
        self._encode = encode
        self._items: list[list[Any]] = []
        self._size = 0
        self._loop = asyncio.get_running_loop()

    def add(self, item: list[Any], size: int, *, is_single: bool = False) -> None:
        """Queues an item. Raises MessageTooLargeError if it fits no frame."""
        if self._size + size > BATCH_BYTES:
            self.flush()
        self._items.append(item)
        self._size += size
        if is_single or size > BATCH_BYTES:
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
        if connection not in self._open:
            self._open[connection] = _Batch(connection, lambda data: self._wire.encode(Requests(data))), {}
        (batch, calls), number = self._open[connection], next(self._ids)
        timeout_ms = None if seconds is None or seconds > TIMEOUT_SECONDS_MAX else max(0, int(seconds * 1000))
        command, _, machine, session, serial, first_open, after = request
        item = [number, timeout_ms, machine, session, serial, first_open, after, command]
        batch.add(item, len(command) + 4 * len(machine) + ITEM_BYTES, is_single=self._was_single and not calls)
        calls[number] = done

    def take(self, connection: Connection, message: Responses) -> None:
        """Ends the requests that these responses answer."""
        items = _items("RESPONSES.responses", message.responses)
        calls = self._open[connection][1] if connection in self._open else {}
        self._was_single = len(items) == 1
        for item in items:
            match item:
                case [int(number), int(index), str(status), bytes(data)]:
                    if (done := calls.pop(number, None)) is not None:
                        done(_outcome(index, status, data))
                case _:
                    raise _bad("RESPONSES.responses", item, "id, index, status and data")

    def abandon(self, is_lost: Callable[[Connection], bool], why: str) -> None:
        """Ends the requests on some connections as uncertain."""
        for connection in [connection for connection in self._open if is_lost(connection)]:
            batch, calls = self._open.pop(connection)
            batch.flush()
            for done in calls.values():
                done(CommitUncertainError(f"node {connection.node_id} {why}"))

    def connection_ended(self, connection: Connection) -> None:
        self.abandon(lambda each: each is connection, "is no longer connected")


def _outcome(index: Any, status: str, data: bytes) -> Applied | CastyError:
    if status in _STATUSES:
        return Applied(index, Response(_STATUSES[status], data))
    code = {"code": "not_executed", "final": True} if status == _UNKNOWN else {"code": status}
    return error_of({**code, "text": data.decode(errors="replace")})


class RequestHandler:
    """Passes the requests of other nodes to the log, and answers them."""

    def __init__(self, node: Node, host: RaftHost, submit: Submit) -> None:
        self._wire = node.wire
        self._host = host
        self._submit = submit

    def take(self, connection: Connection, message: Requests) -> None:
        """Raises ProtocolError if one of the requests has another form."""
        requests = [_request(item) for item in _items("REQUESTS.requests", message.requests)]
        batch = _Batch(connection, lambda data: self._wire.encode(Responses(data)))
        for number, seconds, request in requests:
            done = partial(_respond, batch, number, len(requests) == 1)
            try:
                take(self._host, self._submit, request, seconds, done)
            except CastyError as error:
                done(error)


def _respond(batch: _Batch, number: int, is_single: bool, outcome: Applied | CastyError) -> None:
    if isinstance(outcome, Applied):
        index, status, data = int(outcome.index), outcome.response.status.value, outcome.response.data
    else:
        refusal = refusal_of(outcome)
        index, data = 0, refusal["text"].encode(errors="replace")[:TEXT_BYTES_MAX]
        status = _UNKNOWN if "final" in refusal else refusal["code"]
    try:
        batch.add([number, index, status, data], len(data) + ITEM_BYTES, is_single=is_single)
    except MessageTooLargeError as error:
        data = LOST + f"the result cannot be sent: {error}".encode()
        batch.add([number, index, Status.FAILED.value, data], len(data) + ITEM_BYTES)


def _request(item: Any) -> tuple[int, float | None, ClientRequest]:
    match item:
        case [number, timeout_ms, str(machine), session, serial, first_open, after, bytes(command)]:
            if are_counts(
                [number, 0 if timeout_ms is None else timeout_ms, session, serial, first_open, after]
            ):
                seconds = None if timeout_ms is None else timeout_ms / 1000
                return (
                    number,
                    seconds,
                    ClientRequest(command, Millis(0), machine, session, serial, first_open, after),
                )
        case _:
            pass
    raise _bad(
        "REQUESTS.requests", item, "id, timeout_ms, machine, session, serial, first_open, after and command"
    )


def _items(field: str, data: bytes) -> list[Any]:
    try:
        items = unpack(data)
    except Exception:
        items = data
    if not is_array(items):
        raise _bad(field, items, "msgpack of an array")
    return items


def _bad(field: str, value: object, expected: str) -> ProtocolError:
    return ProtocolError("BAD_PAYLOAD", "SESSION-8", f"{field} holds {shown(value)}; expected {expected}")
