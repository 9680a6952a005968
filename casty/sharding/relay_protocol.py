"""The requests and outcomes of the calls that a member relays for a client (spec SHARD-7, SHARD-8). Pure.

The application's message, context variables and reply are nested in these arrays as bytes, so the member that
relays them needs none of the application's classes.
"""

from typing import Final, Literal, NamedTuple, cast

from casty.base.arguments import SECONDS_MAX
from casty.errors import (
    ActorFailedError,
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    CastyError,
    Effect,
    MailboxFullError,
    MessageTooLargeError,
    NodeUnreachableError,
    NotPermittedError,
    NotSentError,
    OverloadedError,
    ResultLostError,
    SerializationError,
    UnknownTypeError,
)
from casty.sharding.calls import MESSAGE_NAME_MAX, is_address, is_client_message

type Outcome = list[object]
"""An array that starts with "reply", "rejected", "failed" or "error"."""

NO_HOST: Final = "no_host"
NOT_SENT: Final = "not_sent"
NOT_PERMITTED: Final = "not_permitted"

RETRIED_CODES: Final = frozenset({NO_HOST, NOT_SENT})
"""The codes after which a client sends its call again. The call has reached no actor."""

TEXT_MAX: Final = 10_000
"""The maximum length of an error's text, in characters."""

_EFFECTS: Final[dict[str, Effect]] = {name: name for name in ("no", "maybe", "yes")}

_CODES: Final[dict[type[CastyError], str]] = {
    ActorNotFoundError: "actor_not_found",
    ActorStoppedError: "actor_stopped",
    AskTimeoutError: "timeout",
    MailboxFullError: "mailbox_full",
    MessageTooLargeError: "message_too_large",
    NodeUnreachableError: "unreachable",
    NotPermittedError: NOT_PERMITTED,
    NotSentError: NOT_SENT,
    OverloadedError: "overloaded",
    ResultLostError: "bad_reply",
    SerializationError: "bad_message",
    UnknownTypeError: "unknown_type",
}

_CLASSES: Final[dict[str, type[CastyError]]] = {
    **{code: kind for kind, code in _CODES.items()},
    NO_HOST: ActorNotFoundError,
}


class RelayRequest(NamedTuple):
    """A client's call to a distributed actor. It is sent as an array, in an ask to `$relay`."""

    operation: Literal["ask", "send"]
    address: str
    timeout_ms: int | None
    """How long the member may try, or None for no limit while the shard has a connected owner.

    This is not the timeout of the ask that carries the request, because the client wants an answer after this
    time too: only the member knows whether the message was sent.
    """
    message_name: str
    """The name of the message's class, for errors."""
    message: bytes
    context: bytes | None
    """An encoded map of the caller's propagated context variables."""


def _items_of(value: object) -> list[object]:
    """Return the items of a decoded array, or no items for any other value."""
    return cast("list[object]", value) if type(value) is list else []


def name_of(message: object) -> str:
    """Return the class name of `message`, truncated to fit the `message_name` field of a relay request."""
    return type(message).__qualname__[:MESSAGE_NAME_MAX]


def parse_request(value: object) -> RelayRequest | None:
    """Convert a decoded array from a client to a `RelayRequest`, or return None if it is invalid."""
    items = _items_of(value)
    if len(items) != len(RelayRequest._fields):
        return None
    operation, address, timeout_ms = items[:3]
    if operation not in ("ask", "send") or type(address) is not str or not is_address(address):
        return None
    if timeout_ms is not None and not (type(timeout_ms) is int and 0 <= timeout_ms <= 1000 * SECONDS_MAX):
        return None
    if not is_client_message(items[3:]):
        return None
    return RelayRequest._make(items)


def error_outcome(code: str, text: str, effect: Effect = "no") -> Outcome:
    """Build the response to a client whose call to a distributed actor failed.

    `code` is an error code of SHARD-8. `effect` says whether the message took effect: "no", "maybe" or "yes".
    """
    return ["error", code, effect, text[:TEXT_MAX]]


def outcome_of(error: CastyError) -> Outcome:
    """Encode `error` as the response to a relayed call, from which the client raises a matching error."""
    if isinstance(error, ActorFailedError):
        return ["failed", error.error_type, error.effect, error.message[:TEXT_MAX], error.node_id]
    codes = (_CODES[kind] for kind in type(error).__mro__ if kind in _CODES)
    return error_outcome(next(codes, "other"), str(error), error.effect)


def error_code(outcome: object) -> str | None:
    """Return the error code in the response to a relayed call, or None if it is not an "error" response."""
    match _items_of(outcome):
        case ["error", str(code), _, _]:
            return code
        case _:
            return None


def error_in(outcome: object, address: str, message_name: str) -> CastyError:
    """Build the exception for a relayed call whose response is neither a reply nor an application error."""
    match _items_of(outcome):
        case ["error", str(code), str(effect), str(text)] if effect in _EFFECTS:
            return _CLASSES.get(code, CastyError)(text).with_effect(_EFFECTS[effect])
        case ["failed", str(error_type), str(effect), str(text), str() | None as node_id] if effect in _EFFECTS:
            failure = ActorFailedError(error_type, text, node_id, address, message_name)
            return failure.with_effect(_EFFECTS[effect])
        case _:
            return CastyError(
                f"the outcome of {message_name} for actor {address} is malformed, so the message may have been "
                "handled; check that the client and the cluster run compatible versions"
            )
