"""`$log`, an actor on every member: the leader's one gives other nodes a read index (spec READ-1).

Also the codes by which members answer a request that has failed.
"""

from __future__ import annotations

from typing import Any, Final

from casty.actor import Context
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
from casty.log.host import RaftHost
from casty.remote.service import Service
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


class LogService(Service):
    """Works on many requests at the same time."""

    def __init__(self, host: RaftHost) -> None:
        super().__init__()
        self._host = host

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        self.reply_later(ctx, self._answer(msg))

    async def _answer(self, message: dict[str, Any]) -> dict[str, Any]:
        try:
            match message:
                case {"op": "read"}:
                    return {"index": await self._host.read_index()}
                case _:
                    what = f"{ACTOR} takes only the op read, not {shown(message.get('op'))}"
                    advice = "a caller with Casty 0.2 needs the version of the members"
                    raise SerializationError(f"{what}; {advice}")
        except CastyError as error:
            return refusal_of(error)
