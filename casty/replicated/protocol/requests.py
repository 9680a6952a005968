"""The requests of clients and their responses, as the frames REQUESTS and RESPONSES hold them (spec SESSION-8).

Pure. A frame has requests of one kind, so the leader checks their session once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import product
from types import NoneType
from typing import Any, Final, NamedTuple

from casty.base.text import shown
from casty.errors import CastyError, ProtocolError
from casty.log.calls.log_service import ERRORS, code_of
from casty.values.packing import decoding_cost, has_form, is_array, pack, unpack

ACTOR: Final = "$replicas"
"""The actor of each member that lists keys, and answers operators."""

OPEN: Final = "open"
CLOSE: Final = "close"
MESSAGE: Final = "message"
RENEW: Final = "renew"
QUERY: Final = "query"
FORWARD: Final = "forward"
OBSERVE: Final = "observe"
FEED: Final = "changes"
"""The kinds of requests."""

READS: Final = (QUERY, FORWARD, OBSERVE, FEED)

OK: Final = "ok"
"""The data is the encoded reply."""
REJECTED: Final = "rejected"
"""The actor has raised an ApplicationError. The data is an array of its type, its text and its encoded
value."""
FAILED: Final = "failed"
"""The message has used its serial, and has changed nothing. The data is the type and the text of the error."""
EXPIRED: Final = "expired"
"""The caller has no such session, or no longer. This request has had no effect; an earlier one may have."""
OUTDATED: Final = "outdated"
"""The client has given up the request, or its reply is forgotten. This request has had no effect."""
OUT_OF_ORDER: Final = "early"
"""The request before it is missing. This one has had no effect; the client repeats both."""
UNCHANGED: Final = "unchanged"
"""The observed actor has not changed for a while."""
GONE: Final = "deleted"
"""Only in a page of changes: the actor has stopped."""

NOT_FOUND: Final = "$ActorNotFoundError"
OVERLOADED: Final = "$OverloadedError"
DISK_FULL: Final = "$DiskFullError"
STORE_FULL: Final = "$StoreFullError"
NOT_PERMITTED: Final = "$NotPermittedError"
KEY_REUSED: Final = "$IdempotencyKeyReusedError"
CURSOR_EXPIRED: Final = "$CursorExpiredError"
LOST: Final = "$ResultLostError"
"""The types of the failures that are not the actor's own (spec REPLICA-1)."""

TIME_LIMIT: Final = "TimeLimitExceeded"
POISON_MESSAGE: Final = "SetAside"
"""Those of a message that takes too long, and of one that has ended processes (spec REPLICA-17)."""

NIL: Final = pack(None)

SESSION_BYTES: Final = 16

FRAME_BYTES: Final = 32 << 10
"""A frame ends at about this size, which every node accepts. A larger request or response has its own."""

ITEM_BYTES: Final = 64
"""What a request or a response needs besides its address and its data."""

ITEMS_MAX: Final = 4096
"""A frame with more items is refused, because it would block the event loop."""

KIND_MAX: Final = 200
TEXT_MAX: Final = 10_000
"""Characters of an error that a response holds: enough for a traceback, and they fit the smallest frame."""


class Owner(NamedTuple):
    """The client or node that has sent a message, as its certificate shows it (spec SESSION-1)."""

    name: str
    """Its role and its name; empty without TLS."""
    is_member: bool
    may_work: bool


class Response(NamedTuple):
    """What a client gets for a request that the leader has not refused."""

    status: str
    data: bytes = b""


type OutcomeCallback = Callable[[Response | CastyError], None]
"""Takes the outcome of a request."""

type Answer = tuple[int, str, bytes]
"""A response on its way: the id of the request, the status or the code of a refusal, and the data."""


def failure(kind: str, text: str) -> Response:
    """The response for an error: its type and its text, as ActorFailedError shows them."""
    kind = kind[:KIND_MAX]
    return Response(FAILED, (f"{kind}: {text[:TEXT_MAX]}" if text else kind).encode(errors="replace"))


def refusal(number: int, error: CastyError) -> Answer:
    """The answer for a request that has no response."""
    return number, code_of(error), str(error)[:TEXT_MAX].encode(errors="replace")


def outcome_of(status: str, data: bytes) -> Response | CastyError:
    """The response or the refusal in an answer."""
    if status in _STATUSES:
        return Response(status, data)
    if status in ERRORS:
        return ERRORS[status](data.decode(errors="replace"))
    return ProtocolError("BAD_MESSAGE", "SESSION-8", f"a response has the status {shown(status)}")


class SessionRequest(NamedTuple):
    """A request to open a session, or to close the session of its frame."""

    id: int


class MessageRequest(NamedTuple):
    """A message that the leader runs at most once for its session and serial."""

    id: int
    sequence: int
    after: int
    """The serial of the message that must run first, or 0."""
    address: str
    """Empty for a message that only acknowledges earlier responses."""
    message: bytes
    context: bytes | None
    idempotency_key: str | None
    budget: int | None = None
    """How many milliseconds the request may wait in the queue (spec SESSION-11)."""


class RenewRequest(NamedTuple):
    """A request to renew a lease (spec LEASE-4)."""

    id: int
    address: str
    token: int


class QueryRequest(NamedTuple):
    """A query, sent by a client or forwarded by a member that cannot decode it."""

    id: int
    address: str
    message: bytes
    context: bytes | None
    budget: int | None = None
    """How many milliseconds the request may wait in the queue (spec SESSION-11)."""


class ObserveRequest(NamedTuple):
    """A query whose response waits until its version differs from the one that the client knows."""

    id: int
    address: str
    message: bytes
    context: bytes | None
    known_version: bytes | None


class FeedRequest(NamedTuple):
    """A request for the next page of a change feed."""

    id: int
    actor_type: str
    message: bytes
    context: bytes | None
    cursor: bytes | None
    is_up_to_date: bool


type IncomingRequest = (
    SessionRequest | MessageRequest | RenewRequest | QueryRequest | ObserveRequest | FeedRequest
)

REQUEST_TYPES: Final[Mapping[str, type[IncomingRequest]]] = {
    OPEN: SessionRequest,
    CLOSE: SessionRequest,
    MESSAGE: MessageRequest,
    RENEW: RenewRequest,
    QUERY: QueryRequest,
    FORWARD: QueryRequest,
    OBSERVE: ObserveRequest,
    FEED: FeedRequest,
}
"""The named tuple for each kind of request. Its fields are in wire order."""


class RequestFrame(NamedTuple):
    """Requests of one kind. Each item begins with its id."""

    kind: str
    session: bytes
    """Empty if this kind needs none."""
    first_open: int
    """The lowest serial whose response the client still waits for."""
    items: list[Sequence[Any]]
    """The requests as arrays, in which an absent budget is omitted. `REQUEST_TYPES` names their fields."""

    def encode(self) -> bytes:
        return pack(self)

    @classmethod
    def decode(cls, data: bytes) -> RequestFrame:
        """Raises ProtocolError if the data, or one of the requests, has another form."""
        fields = _unpacked(data)
        if not has_form(fields, _FRAME) or fields[0] not in _ITEMS or fields[2] >> 63:
            raise _bad("REQUESTS.requests", fields, "a kind, a session, first_open and an array of requests")
        frame = cls(*fields)
        if len(frame.items) > ITEMS_MAX:
            raise _bad("REQUESTS.requests", frame.items, f"at most {ITEMS_MAX:,} requests")
        if len(frame.session) != (SESSION_BYTES if frame.kind in (MESSAGE, CLOSE) else 0):
            raise _bad("REQUESTS.requests", frame.session, "16 bytes for messages and close, and else none")
        forms, expected = _ITEMS[frame.kind]
        is_message = frame.kind == MESSAGE
        for item in frame.items:
            if not has_form(item, forms) or (item[0] | item[1] | item[2] if is_message else item[0]) >> 63:
                raise _bad("REQUESTS.requests", item, f"{expected}, with integers from 0 to 2^63-1")
            if frame.kind in (MESSAGE, QUERY) and type(item[-1]) is int and item[-1] >> 63:
                raise _bad("REQUESTS.requests", item, "a budget from 0 to 2^63-1")
        return frame


def decode_answers(data: bytes) -> list[Answer]:
    """The content of RESPONSES. Raises ProtocolError if it has another form."""
    items = _unpacked(data)
    if not is_array(items) or len(items) > ITEMS_MAX:
        raise _bad("RESPONSES.responses", items, f"an array of at most {ITEMS_MAX:,} responses")
    for item in items:
        if not has_form(item, _ANSWER):
            raise _bad("RESPONSES.responses", item, "id, status and data")
    return items


def _unpacked(data: bytes) -> object:
    try:
        return (
            data if len(data) > FRAME_BYTES and decoding_cost(data, _WEIGHT_MAX) > _WEIGHT_MAX else unpack(data)
        )
    except Exception:
        return data


def _bad(field: str, value: object, expected: str) -> ProtocolError:
    return ProtocolError("BAD_PAYLOAD", "SESSION-8", f"{field} holds {shown(value)}; expected {expected}")


_STATUSES: Final = frozenset({OK, REJECTED, FAILED, EXPIRED, OUTDATED, OUT_OF_ORDER, UNCHANGED})

_WEIGHT_MAX: Final = 16 * ITEMS_MAX
"""More than that of a frame with the longest kind of request."""

_FRAME: Final = [(str, bytes, int, list)]
_ANSWER: Final = [(int, str, bytes)]
_OPTIONAL: Final[tuple[type, ...]] = (NoneType, bytes)
_OPTIONAL_TEXT: Final[tuple[type, ...]] = (NoneType, str)
_MESSAGE: Final[list[tuple[type, ...]]] = list(
    product([int], [int], [int], [str], [bytes], _OPTIONAL, _OPTIONAL_TEXT)
)
_QUERY: Final[list[tuple[type, ...]]] = list(product([int], [str], [bytes], _OPTIONAL))
_ITEMS: Final[Mapping[str, tuple[Sequence[tuple[type, ...]], str]]] = {
    OPEN: ([(int,)], "an id"),
    CLOSE: ([(int,)], "an id"),
    MESSAGE: (
        [(*form, int) for form in _MESSAGE] + _MESSAGE,
        "id, serial, after, address, message, context, key and an optional budget",
    ),
    RENEW: ([(int, str, int)], "id, address and token"),
    QUERY: ([(*form, int) for form in _QUERY] + _QUERY, "id, address, message, context and an optional budget"),
    FORWARD: (_QUERY, "id, address, message and context"),
    OBSERVE: (
        list(product([int], [str], [bytes], _OPTIONAL, _OPTIONAL)),
        "id, address, message, context and known",
    ),
    FEED: (
        list(product([int], [str], [bytes], _OPTIONAL, _OPTIONAL, [bool])),
        "id, name, message, context, cursor and up_to_date",
    ),
}
"""The types of the fields of each kind of request, and their names."""
