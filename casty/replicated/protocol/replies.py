"""Converts a response into the reply or exception for its caller, whether a client or another actor."""

from typing import Any, Final, cast

from casty.errors import (
    ActorFailedError,
    ActorNotFoundError,
    CastyError,
    CursorExpiredError,
    DiskFullError,
    IdempotencyKeyReusedError,
    NotExecutedError,
    NotPermittedError,
    OverloadedError,
    ResultLostError,
    SerializationError,
    StoreFullError,
)
from casty.remote.ask_errors import application_error
from casty.replicated.protocol.requests import (
    CURSOR_EXPIRED,
    DISK_FULL,
    KEY_REUSED,
    LOST,
    NOT_EXECUTED,
    NOT_FOUND,
    NOT_PERMITTED,
    OK,
    OVERLOADED,
    POISON_MESSAGE,
    REJECTED,
    STORE_FULL,
    Response,
)
from casty.serialization.packing import unpack
from casty.serialization.value_codec import ValueCodec

_ERRORS: Final[dict[str, type[CastyError]]] = {
    NOT_FOUND: ActorNotFoundError,
    NOT_EXECUTED: NotExecutedError,
    OVERLOADED: OverloadedError,
    DISK_FULL: DiskFullError,
    STORE_FULL: StoreFullError,
    NOT_PERMITTED: NotPermittedError,
    KEY_REUSED: IdempotencyKeyReusedError,
}


def reply_in(codec: ValueCodec, response: Response, address: str, message: object) -> Any:
    """Return the decoded reply of a successful response, or raise the error of an unsuccessful one."""
    if response.status == OK:
        try:
            return codec.decode(response.data)
        except SerializationError as error:
            text = f"the message has taken effect, but its reply cannot be decoded: {error}"
            raise ResultLostError(with_actor(text, address, message)) from error
    if response.status == REJECTED:
        _, text, data = cast("list[Any]", unpack(response.data))
        raise application_error(codec, text, data)
    kind, _, text = response.data.decode(errors="replace").partition(": ")
    if kind == LOST:
        raise ResultLostError(with_actor(text, address, message))
    if kind == CURSOR_EXPIRED:
        raise CursorExpiredError(f"{text}; clear your copy of {address!r} and start again without a cursor")
    if kind in _ERRORS:
        raise _ERRORS[kind](with_actor(f"the message had no effect: {text}", address, message))
    raise ActorFailedError(display_error(kind), text, None, address, type(message).__qualname__).with_effect(
        "no"
    )


def display_error(error: str) -> str:
    """Format an error string ("Type" or "Type: message") for display.

    The error type `SetAside`, which is used on the wire, is shown as `PoisonMessage`.
    """
    kind, separator, text = error.partition(": ")
    if kind == POISON_MESSAGE:
        return f"PoisonMessage{separator}{text}"
    return error


def error_text(response: Response) -> str:
    """Format the error in a response as "Type: message", for dead letters and telemetry."""
    if response.status == REJECTED:
        kind, text, _ = cast("list[Any]", unpack(response.data))
        return f"{kind}: {text}" if text else str(kind)
    return response.data.decode(errors="replace").removeprefix("$")


def with_actor(text: object, address: str, message: object) -> str:
    return f"{text} (replicated actor {address}, message {type(message).__qualname__})"
