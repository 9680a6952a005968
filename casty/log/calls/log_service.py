"""The protocol of `$log`, the actor through which the leader gives other nodes a read index (spec READ-1).

Also the codes by which members answer a request that has failed.
"""

from __future__ import annotations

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
from casty.values.packing import is_map

ACTOR: Final = "$log"


class UnsupportedError(NotExecutedError):
    """Some member cannot apply batches. Another attempt would be refused, too."""


ERRORS: Final[dict[str, type[CastyError]]] = {
    "disk_full": DiskFullError,
    "overloaded": OverloadedError,
    "unsupported": UnsupportedError,
    "not_executed": NotExecutedError,
    "uncertain": CommitUncertainError,
    "invalid": SerializationError,
}
"""By code, subclasses first. Only after "uncertain" the request may still take effect."""


def code_of(error: CastyError) -> str:
    """The code for an error."""
    if isinstance(error, MessageTooLargeError):
        return "invalid"
    return next((code for code, kind in ERRORS.items() if isinstance(error, kind)), "uncertain")


def refusal_of(error: CastyError) -> dict[str, Any]:
    """The answer for an error."""
    return {"code": code_of(error), "text": str(error)}


def checked(answer: object) -> dict[str, Any]:
    """The answer of one of Casty's own actors. Raises the error for its code, or ProtocolError."""
    if is_map(answer) and "code" not in answer:
        return answer
    match answer:
        case {"code": str(code), "text": str(text)} if code in ERRORS:
            raise ERRORS[code](text)
        case _:
            raise ProtocolError("BAD_MESSAGE", "READ-1", f"a member has answered {shown(answer)}")
