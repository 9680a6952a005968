"""`$log`, an actor on every member: the leader's one takes commands and reads of other nodes (spec
SESSION-7)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol

from casty.actor import Context
from casty.base.futures import settle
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
from casty.log.compatibility import UnknownMachineError
from casty.log.host import RaftHost
from casty.log.requests import SESSIONS, ClientRequest, are_counts
from casty.raft.types import Index, Millis
from casty.remote.service import Service
from casty.replicated.sessions import Applied, Done, Response, Status

ACTOR: Final = "$log"

TIMEOUT_SECONDS_MAX: Final = 86_400.0
"""A longer timeout is not sent to the leader, because it may not fit an integer of the protocol."""

_ERRORS: Final[dict[str, type[CastyError]]] = {
    "disk_full": DiskFullError,
    "not_executed": NotExecutedError,
    "uncertain": CommitUncertainError,
    "overloaded": OverloadedError,
    "invalid": SerializationError,
}
"""The codes of requests that have no response. After "uncertain" the request may still take effect."""


class Submit(Protocol):
    """Executes a request on the leader: `Runner.submit`."""

    def __call__(
        self, request: ClientRequest, seconds: float | None, done: Done, *, is_awaited: bool = False
    ) -> None: ...


type Watch = Callable[[str, str | None], Awaitable[tuple[int | None, str | None]]]
"""Waits for a lease: `LeaseClient.watch`."""


class LogService(Service):
    """Passes requests to the log if this node leads. Several are in the log at the same time."""

    def __init__(self, host: RaftHost, submit: Submit, watch: Watch) -> None:
        super().__init__()
        self._watch = watch
        self._submit = submit
        self._host = host

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        self.reply_later(ctx, self._answer(msg))

    async def _answer(self, message: dict[str, Any]) -> dict[str, Any]:
        try:
            match message:
                case {"op": "read"}:
                    return {"index": await self._host.read_index()}
                case {"op": "renew", "name": str(name), "token": token} if are_counts([token]):
                    return {"index": await self._host.proposals.renew(name, token, None)}
                case {"op": "watch", "name": str(name), "holder": str() | None as holder}:
                    revision, holder = await self._watch(name, holder)
                    return {"revision": revision, "holder": holder}
                case {"op": "execute"}:
                    outcome: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
                    take(
                        self._host,
                        self._submit,
                        _request_in(message),
                        _seconds_in(message),
                        partial(settle, outcome),
                        is_member=True,
                    )
                    applied = await outcome
                    status, data = applied.response
                    return {"index": applied.index, "status": str(status), "data": data}
                case _:
                    raise SerializationError(
                        f"{ACTOR} takes the op execute, read, renew or watch, not {shown(message)}"
                    )
        except CastyError as error:
            return refusal_of(error)


def take(
    host: RaftHost,
    submit: Submit,
    request: ClientRequest,
    seconds: float | None,
    done: Done,
    *,
    is_member: bool,
) -> None:
    """Executes the request of another process. Raises the error of one that is refused at once."""
    if (request.session == 0) != (request.machine == SESSIONS):
        raise SerializationError(f"execute needs an open session, except for {SESSIONS}, not {request.session}")
    host.proposals.check(request.machine, request.command)
    host.proposals.require_leading()
    submit(request, seconds, done, is_awaited=is_member)


def refusal_of(error: CastyError) -> dict[str, Any]:
    """The answer for an error."""
    fault = SerializationError(str(error)) if isinstance(error, MessageTooLargeError) else error
    code = next((code for code, kind in _ERRORS.items() if isinstance(fault, kind)), "uncertain")
    return {"code": code, "text": str(error)} | (
        {"final": True} if isinstance(error, UnknownMachineError) else {}
    )


def message_of(request: ClientRequest, seconds: float | None = None) -> dict[str, Any]:
    """The message for `$log` that executes a request. `seconds` is how long the client still waits."""
    fields = request._asdict()
    del fields["time"]
    if seconds is not None and seconds < TIMEOUT_SECONDS_MAX:
        fields["timeout_ms"] = int(seconds * 1000) if seconds > 0 else 0
    return {"op": "execute", **fields}


def _seconds_in(message: dict[str, Any]) -> float | None:
    """How long the client still waits; None if the message does not say."""
    timeout = message.get("timeout_ms")
    return timeout / 1000 if isinstance(timeout, int) else None


def _request_in(message: dict[str, Any]) -> ClientRequest:
    """The request in a message. Raises SerializationError unless all members can read it (spec REQUEST-2)."""
    match message:
        case {
            "command": bytes(command),
            "machine": str(machine),
            "session": session,
            "serial": serial,
            "first_open": first_open,
            "after": after,
        } if are_counts([session, serial, first_open, after]):
            return ClientRequest(command, Millis(0), machine, session, serial, first_open, after)
        case _:
            expected = "command (bin), machine (str), an open session, serial, first_open and after"
            raise SerializationError(f"execute needs {expected}, not {shown(message)}")


def applied_of(answer: object) -> Applied:
    """What `$log` has answered. Raises the error for its code, and ProtocolError for any other answer."""
    match answer:
        case {"index": int(index), "status": str(status), "data": bytes(data)} if status in _STATUSES:
            return Applied(Index(index), Response(Status(status), data))
        case _:
            raise error_of(answer)


def index_of(answer: object) -> Index:
    """The index for a read or a renewal that `$log` has answered. Raises like `applied_of`."""
    match answer:
        case {"index": int(index)}:
            return Index(index)
        case _:
            raise error_of(answer)


def error_of(answer: object) -> CastyError:
    """The error in an answer of `$log`."""
    match answer:
        case {"code": "not_executed", "text": str(text), "final": True}:
            return UnknownMachineError(text)
        case {"code": str(code), "text": str(text)} if code in _ERRORS:
            return _ERRORS[code](text)
        case _:
            return ProtocolError("BAD_MESSAGE", "SESSION-7", f"{ACTOR} has answered {shown(answer)}")


_STATUSES: Final = frozenset(Status)
