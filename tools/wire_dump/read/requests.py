"""Decodes what frames carry as bytes: the items of REQUESTS and RESPONSES (SESSION-8), and log commands."""

from dataclasses import replace
from typing import Any, Final

from conformance.wire.batch import Command
from conformance.wire.describe import forwarded_commands, logged_commands, submitted_commands
from conformance.wire.extension import Collection
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError, read
from conformance.wire.msgpack_writer import is_dict, is_list
from conformance.wire.problem import PayloadError
from conformance.wire.value import Dataclass, unpack

type Item = dict[str, Any]

QUEUE_PREFIX: Final = "$jobs/"
REQUEST_FIELDS: Final = {
    "open": (),
    "close": (),
    "message": ("serial", "after", "address", "message", "context", "key", "budget"),
    "renew": ("address", "token"),
    "heartbeat": ("address", "message"),
    "query": ("address", "message", "context", "budget"),
    "forward": ("address", "message", "context"),
    "observe": ("address", "message", "context", "known"),
    "changes": ("name", "message", "context", "cursor", "up_to_date"),
}
"""The fields that follow the id in each kind of request."""


def decode_items(message: Message) -> list[Item]:
    """Return the requests or responses in a frame, skipping those without an id."""
    if message.kind not in ("REQUESTS", "RESPONSES"):
        return []
    match message.kind, decode_value(message[message.kind.lower()]):
        case "REQUESTS", [str(kind), session, first_open, [*items]] if kind in REQUEST_FIELDS:
            shared = {"kind": kind, "session": session, "first_open": first_open}
            decoded = [_decode_request(shared, item) for item in items]
        case "RESPONSES", [*items]:
            decoded = [_decode_response(item) for item in items]
        case _:
            return []
    return [item for item in decoded if item is not None]


def split_requests(message: Message) -> list[Message]:
    """Return a copy of a message for each request or forwarded command in it, which holds only that one.

    The copies are for `decode_items` and filters. They cannot be encoded.
    """
    if forwarded_commands(message):
        append = message["message"]
        changes = [{"message": append | {"commands": [pair]}} for pair in append["commands"]]
    elif message.kind == "REQUESTS":
        match decode_value(message["requests"]):
            case [kind, session, first_open, [*items]]:
                changes = [{"requests": [kind, session, first_open, [item]]} for item in items]
            case _:
                return []
    else:
        return [message]
    return [replace(message, fields={**message.fields, **change}) for change in changes]


def encoded_request(part: Message) -> Item:
    """Return the fields of a request from `split_requests` that `decode_items` accepts, as they were sent."""
    kind, _, _, [[_, *fields]] = part["requests"]
    return dict(zip(REQUEST_FIELDS[kind], fields, strict=False))


def decode_commands(message: Message) -> list[Any]:
    """Return the values of the application's commands that a frame replicates, forwards or submits."""
    commands = logged_commands(message) + forwarded_commands(message)
    values = [each.value for each in map(Command.split, commands) if each.value or each.header is None]
    return [*map(decode_value, values + submitted_commands(message))]


def decode_value(data: Any) -> Any:
    """Return the user value that `data` encodes, or `data` itself if it is not a valid encoding."""
    if not isinstance(data, bytes):
        return data
    problems: list[PayloadError] = []
    try:
        value = unpack(data, read(data), problems)
    except PackedError:
        return data
    return data if problems else value


def decode_fields(value: Dataclass) -> dict[str, Any]:
    """Return the fields of a dataclass, with optional fields decoded and under their plain names (COMMIT-8)."""
    return {
        name.removesuffix("?"): decode_value(content) if name.endswith("?") else content
        for name, content in value.fields.items()
    }


def collection_items(value: Collection) -> Any:
    """Return the list or map in a deque, defaultdict or counter, without its maximum length or factory."""
    if is_dict(value.body):
        return value.body
    return next((part for part in value.body if is_list(part) or is_dict(part)), value.body)


def _decode_request(shared: Item, item: Any) -> Item | None:
    match item:
        case [int(id), *fields]:
            request = {"id": id} | shared | dict(zip(REQUEST_FIELDS[shared["kind"]], fields, strict=False))
        case _:
            return None
    for name in ("message", "context"):
        if name in request:
            request[name] = decode_value(request[name])
    address = request.get("address")
    if isinstance(address, str) and address.startswith(QUEUE_PREFIX) and "message" in request:
        request["message"] = _decode_queue_message(request["message"])
    return request


def _decode_queue_message(message: Any) -> Any:
    """Decode the results and progress values in a worker's message (JOB-1, JOB-10)."""
    match message:
        case ["report", revision, serial, "done" | "rejected" as outcome, result]:
            return ["report", revision, serial, outcome, decode_value(result)]
        case ["report", revision, serial, "retry", bytes(delay)]:
            return ["report", revision, serial, "retry", int.from_bytes(delay)]
        case ["report", revision, serial, outcome, bytes(text)]:
            return ["report", revision, serial, outcome, text.decode(errors="replace")]
        case ["progress", *attempts]:
            return ["progress", *map(_decode_attempt, attempts)]
        case _:
            return message


def _decode_response(item: Any) -> Item | None:
    match item:
        case [int(id), str(status), bytes(data)]:
            return {"id": id, "status": status} | _decode_response_data(status, data)
        case _:
            return None


def _decode_response_data(status: str, data: bytes) -> Item:
    """Decode a response by its shape, because the capture may lack its request."""
    match decode_value(data):
        case [bytes(version), bytes(reply)] if len(version) in (0, 16, 17):  # REPLICA-11
            return {"version": version} | _decode_reply(status, reply)
        case [[*changes], bytes(cursor), bool(up_to_date)]:  # CHANGES-2
            return {"value": [[*map(_decode_change, changes)], cursor, up_to_date]}
        case [[bytes(), int(), int(), bytes(), str(), bytes(), *_], *_] as attempts:  # JOB-1
            return {"value": [*map(_decode_attempt, attempts)]}
        case _:
            return _decode_reply(status, data)


def _decode_reply(status: str, data: bytes) -> Item:
    if not data:
        return {}
    match status, decode_value(data):
        case "ok", value:
            return {"value": value}
        case "rejected", [str(), str(text), bytes(error)]:
            return {"text": text, "error": decode_value(error)}
        case _:
            return {"text": data.decode(errors="replace")}


def _decode_change(change: Any) -> Any:
    match change:
        case [cursor, key, str(status), bytes(data)]:
            return {"cursor": cursor, "key": key, "status": status} | _decode_reply(status, data)
        case _:
            return change


def _decode_attempt(attempt: Any) -> Any:
    match attempt:
        case [revision, serial, progress]:
            return [revision, serial, decode_value(progress)]
        case [revision, serial, number, id, actor, *rest]:
            return [revision, serial, number, id, actor, *map(decode_value, rest)]
        case _:
            return attempt
