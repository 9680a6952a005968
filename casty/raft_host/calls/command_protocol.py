"""The protocol of `$commands`, the actor that serves `execute` and `commands` (spec EXECUTE-6, EXECUTE-7).

    {op: open}                                           → {session}
    {op: execute, session, first_unacked, commands}      → {index, results}
    {op: watch, after}                                   → {commands}

A command in a request is [sequence, key, data, seconds]. Its result is [status, data], where the status is a
`Status` or an error code. A request that fails as a whole is answered with {code, text}.
"""

from typing import Any, Final

from casty.base.text import shown
from casty.errors import (
    CastyError,
    CommitUncertainError,
    CursorExpiredError,
    MessageTooLargeError,
    NotPermittedError,
    ProtocolError,
    SerializationError,
    StoreFullError,
)
from casty.raft_host.calls import log_service
from casty.serialization.packing import is_map

COMMANDS_MAX: Final = 1024
"""The maximum number of commands in one request."""

ERRORS: Final[dict[str, type[CastyError]]] = {
    "not_permitted": NotPermittedError,
    "cursor_expired": CursorExpiredError,
    "store_full": StoreFullError,
    "too_large": MessageTooLargeError,
    **log_service.ERRORS,
}
"""Maps error codes to exceptions, subclasses first. Only an "uncertain" request may still take effect."""


def code_of(error: CastyError) -> str:
    return next((code for code, kind in ERRORS.items() if isinstance(error, kind)), "uncertain")


def error_of(code: str, text: str) -> CastyError:
    """Return the exception for an error code. One that a later release has added leaves the outcome open."""
    error = ERRORS.get(code, CommitUncertainError)(text)
    return error.as_refusal() if isinstance(error, SerializationError) else error


def checked(answer: object) -> dict[str, Any]:
    """Return an answer of `$commands`, or raise the error that it reports."""
    if not is_map(answer):
        raise ProtocolError("BAD_MESSAGE", "EXECUTE-6", f"invalid response from a member: {shown(answer)}")
    if "code" in answer:
        raise error_of(answer["code"], answer["text"])
    return answer
