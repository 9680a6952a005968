"""The protocol of `$log`, the actor through which the leader gives read indexes and takes forwarded commands.

This module also defines the error codes with which members answer failed requests.
"""

from typing import Any, Final

from casty.base.text import shown
from casty.errors import (
    CastyError,
    CommitUncertainError,
    DiskFullError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ProtocolError,
    SerializationError,
)
from casty.serialization.packing import is_map

LOG_SERVICE: Final = "$log"


class UnsupportedError(NotExecutedError):
    """A member cannot apply batches to the store. Retrying will not help."""


ERRORS: Final[dict[str, type[CastyError]]] = {
    "disk_full": DiskFullError,
    "overloaded": OverloadedError,
    "unsupported": UnsupportedError,
    "not_executed": NotExecutedError,
    "uncertain": CommitUncertainError,
    "invalid": SerializationError,
}
"""Maps error codes to exceptions, subclasses first. Only an "uncertain" request may still take effect."""


def code_of(error: CastyError) -> str:
    """Return the wire error code for an exception."""
    if isinstance(error, MessageTooLargeError):
        return "invalid"
    return next((code for code, kind in ERRORS.items() if isinstance(error, kind)), "uncertain")


def refusal_of(error: CastyError) -> dict[str, Any]:
    """Build the error response for an exception."""
    return {"code": code_of(error), "text": str(error)}


def checked(answer: object) -> dict[str, Any]:
    """Return a system actor's response, or raise the error it reports (ProtocolError if malformed)."""
    if is_map(answer) and "code" not in answer:
        return answer
    match answer:
        case {"code": str(code), "text": str(text)} if code in ERRORS:
            raise ERRORS[code](text)
        case _:
            raise ProtocolError("BAD_MESSAGE", "READ-1", f"invalid response from a member: {shown(answer)}")
