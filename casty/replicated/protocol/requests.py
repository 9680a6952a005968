"""The payloads of the REQUESTS and RESPONSES frames (spec SESSION-8). Pure.

All requests in a frame are of the same kind, so the leader has to check their session only once.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import product
from types import NoneType
from typing import Any, Final, NamedTuple

from casty.base.text import shown
from casty.errors import CastyError, ProtocolError
from casty.network.scopes import Scope
from casty.raft_host.calls.log_service import ERRORS, code_of
from casty.serialization.decoding_cost import decoding_cost
from casty.serialization.packing import has_form, is_array, pack, unpack_untrusted

REPLICAS_SERVICE: Final = "$replicas"
"""The service on each member that lists actor keys and handles administrative requests."""

OPEN: Final = "open"
CLOSE: Final = "close"
MESSAGE: Final = "message"
HEARTBEAT: Final = "heartbeat"
RENEW: Final = "renew"
QUERY: Final = "query"
FORWARD: Final = "forward"
OBSERVE: Final = "observe"
FEED: Final = "changes"
"""The kinds of requests."""

READS: Final = (QUERY, FORWARD, OBSERVE, FEED)

OK: Final = "ok"
"""The request succeeded. The data is the encoded reply."""
REJECTED: Final = "rejected"
"""The actor raised an ApplicationError. The data is an array of its type, message and encoded value."""
FAILED: Final = "failed"
"""The message consumed its sequence number but changed nothing. The data is the error's type and text."""
EXPIRED: Final = "expired"
"""The session is unknown or has expired. This request had no effect, but an earlier attempt may have."""
OUTDATED: Final = "outdated"
"""The client abandoned the request, or its reply was discarded. This attempt had no effect."""
OUT_OF_ORDER: Final = "early"
"""The preceding request has not arrived. This one had no effect, and the client resends both."""
UNCHANGED: Final = "unchanged"
"""The observed actor has not changed for a while."""
GONE: Final = "deleted"
"""The actor was deleted. This status appears only in change feed pages."""

NOT_FOUND: Final = "$ActorNotFoundError"
NOT_EXECUTED: Final = "$NotExecutedError"
OVERLOADED: Final = "$OverloadedError"
DISK_FULL: Final = "$DiskFullError"
STORE_FULL: Final = "$StoreFullError"
NOT_PERMITTED: Final = "$NotPermittedError"
KEY_REUSED: Final = "$IdempotencyKeyReusedError"
CURSOR_EXPIRED: Final = "$CursorExpiredError"
LOST: Final = "$ResultLostError"
"""The error types for failures that come from Casty rather than from the actor (spec REPLICA-1)."""

TIME_LIMIT: Final = "TimeLimitExceeded"
POISON_MESSAGE: Final = "SetAside"
"""The error types for a message that runs too long or repeatedly crashes the process (spec REPLICA-17)."""

NIL: Final = pack(None)

SESSION_BYTES: Final = 16

FRAME_BYTES: Final = 32 << 10
"""The target frame size, which every node accepts. A larger request or response is sent on its own."""

ITEM_BYTES: Final = 64
"""The overhead of a request or response, in addition to its address and data."""

ITEMS_MAX: Final = 4096
"""The maximum number of items in a frame. Handling more would block the event loop."""

KIND_MAX: Final = 200
TEXT_MAX: Final = 10_000
"""The maximum length of an error message: enough for a traceback, yet within the smallest frame limit."""


class Owner(NamedTuple):
    """The identity of a message's sender, taken from its certificate (spec SESSION-1)."""

    name: str
    """The sender's role and name, or an empty string without TLS."""
    is_member: bool
    may_work: bool
    is_restricted: bool = False
    """Whether the sender may name only the classes that the application declared (spec CLIENT-7)."""
    scope: Scope | None = None
    """What the sender's certificate is limited to, if anything (spec HELLO-18)."""


class Response(NamedTuple):
    """The result of a request that the leader accepted."""

    status: str
    data: bytes = b""


type OutcomeCallback = Callable[[Response | CastyError], None]
"""A callback that receives a request's response, or the error with which it was refused."""

type Answer = tuple[int, str, bytes]
"""A response in wire form: the request id, the status or error code, and the data."""


def failure(kind: str, text: str) -> Response:
    """Build a FAILED response from an error's type name and message, truncating both."""
    kind = kind[:KIND_MAX]
    description = f"{kind}: {text[:TEXT_MAX]}" if text else kind
    return Response(FAILED, description.encode(errors="replace"))


def refusal(number: int, error: CastyError) -> Answer:
    """Build the answer that refuses the request with the id `number`."""
    return number, code_of(error), str(error)[:TEXT_MAX].encode(errors="replace")


def outcome_of(status: str, data: bytes) -> Response | CastyError:
    """Convert an answer from the wire into a response, or into an exception if the request was refused."""
    if status in _STATUSES:
        return Response(status, data)
    if status in ERRORS:
        return ERRORS[status](data.decode(errors="replace"))
    return ProtocolError("BAD_MESSAGE", "SESSION-8", f"a response has the unknown status {shown(status)}")


class SessionRequest(NamedTuple):
    """A request to open a session, or to close the session that the enclosing frame names."""

    id: int


class MessageRequest(NamedTuple):
    """A message that the leader runs at most once per session and sequence number (`serial`)."""

    id: int
    sequence: int
    after: int
    """The sequence number of the message that must run first, or 0."""
    address: str
    """The receiving actor's address, or empty if the message only acknowledges earlier responses."""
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


class HeartbeatRequest(NamedTuple):
    """A worker's "heartbeat" message for a job queue. It is idempotent, so it needs no session."""

    id: int
    address: str
    message: bytes


class QueryRequest(NamedTuple):
    """A query, sent by a client or forwarded by a member that cannot decode it."""

    id: int
    address: str
    message: bytes
    context: bytes | None
    budget: int | None = None
    """How many milliseconds the request may wait in the queue (spec SESSION-11)."""


class ObserveRequest(NamedTuple):
    """A long-polling query, answered once the actor's version differs from the one the client last saw."""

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
    SessionRequest
    | MessageRequest
    | RenewRequest
    | HeartbeatRequest
    | QueryRequest
    | ObserveRequest
    | FeedRequest
)

REQUEST_TYPES: Final[Mapping[str, type[IncomingRequest]]] = {
    OPEN: SessionRequest,
    CLOSE: SessionRequest,
    MESSAGE: MessageRequest,
    RENEW: RenewRequest,
    HEARTBEAT: HeartbeatRequest,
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
    """The session id, or empty if this kind of request needs no session."""
    first_open: int
    """The lowest sequence number that the client still has in flight."""
    items: list[Sequence[Any]]
    """The requests as arrays, with the fields in `REQUEST_TYPES`. The `budget` field may be omitted."""

    def encode(self) -> bytes:
        return pack(self)

    def has_context(self) -> bool:
        """Return whether any of the requests carries a propagated context."""
        fields = REQUEST_TYPES[self.kind]._fields
        if "context" not in fields:
            return False
        position = fields.index("context")
        return any(item[position] is not None for item in self.items)

    @classmethod
    def decode(cls, data: bytes) -> RequestFrame:
        """Decode a REQUESTS payload. Raise ProtocolError if it, or any request in it, is malformed."""
        fields = _unpacked(data)
        if not has_form(fields, _FRAME) or fields[0] not in _ITEMS or fields[2] >> 63:
            raise _bad("REQUESTS.requests", fields, "a kind, a session, first_open and an array of requests")
        frame = cls(*fields)
        if len(frame.items) > ITEMS_MAX:
            raise _bad("REQUESTS.requests", frame.items, f"at most {ITEMS_MAX:,} requests")
        if len(frame.session) != (SESSION_BYTES if frame.kind in (MESSAGE, CLOSE) else 0):
            expected = "a 16-byte session id for message and close, and an empty one otherwise"
            raise _bad("REQUESTS.requests", frame.session, expected)
        forms, expected = _ITEMS[frame.kind]
        is_message = frame.kind == MESSAGE
        for item in frame.items:
            # Shifting by 63 bits gives a nonzero result for both negative and oversized integers.
            if not has_form(item, forms) or (item[0] | item[1] | item[2] if is_message else item[0]) >> 63:
                raise _bad("REQUESTS.requests", item, f"{expected}, with integers from 0 to 2^63-1")
            if frame.kind in (MESSAGE, QUERY) and type(item[-1]) is int and item[-1] >> 63:
                raise _bad("REQUESTS.requests", item, "a budget from 0 to 2^63-1")
        return frame


def decode_answers(data: bytes) -> list[Answer]:
    """Decode a RESPONSES payload. Raise ProtocolError if it is malformed."""
    items = _unpacked(data)
    if not is_array(items) or len(items) > ITEMS_MAX:
        raise _bad("RESPONSES.responses", items, f"an array of at most {ITEMS_MAX:,} responses")
    for item in items:
        if not has_form(item, _ANSWER):
            raise _bad("RESPONSES.responses", item, "id, status and data")
    return items


def _unpacked(data: bytes) -> object:
    """Unpack a msgpack payload.

    If the data is invalid or too expensive to decode, return the raw bytes, which the caller then rejects.
    """
    try:
        if len(data) > FRAME_BYTES and decoding_cost(data, _WEIGHT_MAX) > _WEIGHT_MAX:
            return data
        return unpack_untrusted(data)
    except Exception:
        return data


def _bad(field: str, value: object, expected: str) -> ProtocolError:
    return ProtocolError("BAD_PAYLOAD", "SESSION-8", f"{field} holds {shown(value)}; expected {expected}")


_STATUSES: Final = frozenset({OK, REJECTED, FAILED, EXPIRED, OUTDATED, OUT_OF_ORDER, UNCHANGED})

_WEIGHT_MAX: Final = 16 * ITEMS_MAX
"""A limit on decoding cost that no valid frame reaches."""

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
    HEARTBEAT: ([(int, str, bytes)], "id, address and message"),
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
"""For each kind of request: the permitted field types, and a description for error messages."""
