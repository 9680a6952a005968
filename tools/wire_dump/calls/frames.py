"""Finds the requests and responses in a frame."""

from collections.abc import Hashable, Iterator
from typing import Any, Final, NamedTuple

from conformance import _protocol as p
from conformance.wire.batch import Command
from conformance.wire.describe import forwarded_commands
from conformance.wire.extension import Dataclass, EnumMember, NamedMember
from conformance.wire.message import Message
from conformance.wire.msgpack_writer import is_dict
from wire_dump.read.requests import Item, decode_items, decode_value, encoded_request, split_requests

RETRIED: Final = ("not_executed", "overloaded", "uncertain", "early")
"""The statuses after which a client sends a request to a replicated actor again (SESSION-3)."""
_NAME_CHARACTERS_MAX: Final = 80

type RequestId = tuple[int, int]
"""The frame type of the response, and the `id` or `seq` that it repeats."""


class Request(NamedTuple):
    """What a request asks for."""

    kind: str
    """The kind of call: "ask", "append" or one of SESSION-8. Empty for Raft, lookups and pings."""
    group: str
    """The row of `stats` that counts it."""
    actor: str = ""
    message_type: str = ""
    identity: Hashable = None
    """What its retries have in common with it, or None if a retry cannot be recognized."""
    is_numbered: bool = False
    """Whether `identity` is a session's sequence number, which no other call has."""
    is_long_poll: bool = False
    """Whether it waits for a change, and is therefore meant to take long."""
    has_own_outcome: bool = False
    """Whether it goes to a built-in actor that reports failures in an ordinary reply."""
    timeout: float | None = None


class Outcome(NamedTuple):
    """How a request ended."""

    text: str
    is_final: bool = True
    """False if the caller may send the request again."""


class Response(NamedTuple):
    """What a response says, as far as that is known without its request."""

    outcome: Outcome
    own_outcome: Outcome | None = None
    """What the reply means for the whole request if it comes from a built-in actor."""
    command_outcomes: tuple[Outcome, ...] = ()
    """What the reply means for each command if it answers a forwarded append."""

    def outcome_of(self, request: Request, position: int, count: int) -> Outcome:
        """Return the outcome of the request at `position` among the `count` that share this response."""
        if request.has_own_outcome and self.own_outcome is not None:
            return self.own_outcome
        if request.kind == "append" and self.outcome == _OK:
            # With too few or too many outcomes, nobody can tell which belongs to which command.
            return self.command_outcomes[position] if len(self.command_outcomes) == count else _MALFORMED
        return self.outcome


_OK: Final = Outcome("ok")
_MALFORMED: Final = Outcome("malformed")


def requests_in(frame_type: int, message: Message) -> Iterator[tuple[RequestId, list[tuple[Request, Message]]]]:
    """Yield the requests in a frame, by the response that they expect. Forwarded commands share one.

    Each request comes with its own part of the message.
    """
    if frame_type == p.REQUESTS:
        for part in split_requests(message):
            for item in decode_items(part):
                yield (p.RESPONSES, item["id"]), [(_replicated_request(item, encoded_request(part)), part)]
    elif frame_type == p.ASK_REQ:
        requests = list(map(_append, forwarded_commands(message))) or [_ask(message)]
        yield (p.ASK_RES, message["id"]), list(zip(requests, split_requests(message), strict=True))
    elif frame_type in p.REPLIES and not message.get("pong"):
        reply = p.REPLIES[frame_type]
        group = "PING" if frame_type == p.PING else f"{p.TYPE_NAMES[frame_type]} → {p.TYPE_NAMES[reply]}"
        yield (reply, message.get("seq", message.get("id"))), [(Request("", group), message)]


def responses_in(frame_type: int, message: Message) -> Iterator[tuple[RequestId, Response]]:
    """Yield the responses in a frame."""
    if frame_type == p.RESPONSES:
        for item in decode_items(message):
            yield (frame_type, item["id"]), Response(_replicated_outcome(item))
    elif frame_type == p.ASK_RES:
        yield (frame_type, message["id"]), _answer(message)
    elif frame_type in p.REPLIES.values() and message.get("pong", True):
        yield (frame_type, message.get("seq", message.get("id"))), Response(_OK)


def _replicated_request(item: Item, encoded: Item) -> Request:
    kind = item["kind"]
    address = item.get("address", item.get("name"))
    actor = address if isinstance(address, str) else ""
    is_numbered = isinstance(item["session"], bytes) and isinstance(item.get("serial"), int)
    is_long_poll = item.get("known") is not None or item.get("up_to_date") is True
    content = encoded.get("message", encoded.get("token"))
    identity: Hashable = None
    if is_numbered:
        identity = (item["session"], item["serial"])
    elif not is_long_poll and isinstance(content, bytes | int | None):
        identity = (kind, actor, hash(content))
    return Request(
        kind,
        f"replicated {kind}" + " (long poll)" * is_long_poll,
        actor,
        _type_name(item["message"]) if actor and "message" in item else "",
        identity,
        is_numbered=is_numbered,
        is_long_poll=is_long_poll,
    )


def _append(data: bytes) -> Request:
    message_type = _type_name(decode_value(Command.split(data).value))
    return Request("append", "forwarded append", "$log", message_type, hash(data), has_own_outcome=True)


def _ask(message: Message) -> Request:
    actor = message.name
    has_own_outcome = actor in ("$log", "$commands")
    is_long_poll = False
    match message["message"]:
        case {"op": "watch"} if actor in ("$actors", "$commands"):  # WATCH-1, EXECUTE-7
            message_type, is_long_poll = "watch", True
        case ["ask" | "send", str(address), _, str(name), bytes(), _] if actor == "$relay":  # SHARD-7
            actor, message_type, has_own_outcome = address, name, True
        case ["client ask" | "client send", _, [str(name), bytes(), _]] if "/" in actor:  # SHARD-8
            message_type, has_own_outcome = name, True
        case ["ask" | "send", _, inner] if "/" in actor:  # SHARD-4
            message_type = _type_name(inner)
        case other:
            message_type = _type_name(other)
    millis = message.get("timeout_ms")
    timeout = None if millis is None else millis / 1000
    return Request(
        "ask",
        "ASK_REQ → ASK_RES" + " (long poll)" * is_long_poll,
        actor,
        message_type,
        is_long_poll=is_long_poll,
        has_own_outcome=has_own_outcome,
        timeout=timeout,
    )


def _type_name(value: Any) -> str:
    """Return the class of a message, or the operation that a plain list or map names."""
    match value:
        case Dataclass("casty:Error", {"value": [str(name), *_]}):  # VALUE-9
            pass
        case Dataclass(name) | EnumMember(name) | NamedMember(name):
            pass
        case {"op": str(name)} | [str(name), *_]:
            pass
        case None:
            name = "None"
        case _:
            name = "dict" if is_dict(value) else type(value).__name__
    return name[:_NAME_CHARACTERS_MAX]


def _failure(status: str, error_type: str = "", *, is_final: bool = True) -> Outcome:
    return Outcome(f"{status} {error_type}".rstrip()[:_NAME_CHARACTERS_MAX], is_final)


def _replicated_outcome(item: Item) -> Outcome:
    match item:
        case {"status": "rejected", "error": error}:
            return _failure("rejected", _type_name(error))
        case {"status": "failed", "text": str(text)}:  # REPLICA-1
            return _failure("failed", text.partition(": ")[0])
        case _:
            return _failure(item["status"], is_final=item["status"] not in RETRIED)


def _answer(message: Message) -> Response:
    if "code" in message.fields:
        return Response(_failure(message["code"], message.get("error_type", "")))
    match message.get("value"):
        case {"outcomes": [*outcomes]}:
            return Response(_OK, command_outcomes=tuple(map(_command_outcome, outcomes)))
        case {"code": str(code)}:  # READ-5
            return Response(_OK, _failure(code, is_final=code != "not_executed"))
        case ["rejected", str(), bytes(error)]:  # SHARD-8
            return Response(_OK, _failure("rejected", _type_name(decode_value(error))))
        case ["failed" | "error" as status, str(reason), *_]:
            return Response(_OK, _failure(status, reason))
        case _:
            return Response(_OK)


def _command_outcome(outcome: Any) -> Outcome:
    """Interpret the leader's answer for one forwarded command (COMMIT-12)."""
    match outcome:
        case int(index) if 0 <= index < 1 << 64 and not isinstance(index, bool):
            return Outcome(f"ok index={index}")
        case None:
            return Outcome("not_executed", is_final=False)
        case {"code": str(code)}:
            return _failure(code)
        case _:
            return _MALFORMED
