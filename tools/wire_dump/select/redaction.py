"""Hides message fields before they are printed, as in `--redact '$kv.value'`.

The option takes ACTOR.FIELD, ACTOR.* for whole messages to an actor, or *.FIELD for every actor. Replies do not
name their actor, so a field that is hidden for one actor is hidden in all replies. Log entries and snapshots
contain earlier messages in the application's own format, so any `--redact` hides their data. It also hides
commands and their results, the messages of topics, the encoded messages and replies of relayed calls, the
errors in replies, and the contents of REQUESTS and RESPONSES.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from conformance.wire.describe import forwarded_commands
from conformance.wire.frame import Frame
from conformance.wire.message import Message, message
from conformance.wire.message import encode as encoded
from conformance.wire.msgpack_writer import is_dict, is_list, is_tuple
from conformance.wire.problem import PayloadError
from conformance.wire.structs import Entry
from conformance.wire.value import Dataclass, pack
from wire_dump.errors import UsageError
from wire_dump.read.events import BadBytes, Event, FrameEvent

HIDDEN: Final = "«redacted»"


def parse_redactions(texts: Iterable[str]) -> list[tuple[str, str]]:
    """Parse `--redact` options into (actor, field) pairs, where `*` matches any. Raise UsageError
    if invalid.
    """
    redactions: list[tuple[str, str]] = []
    for text in texts:
        actor, _, field = text.rpartition(".")
        if not actor or not field:
            raise UsageError(f"--redact {text!r}: expected ACTOR.FIELD, ACTOR.* or *.FIELD")
        redactions.append((actor, field))
    return redactions


def redacted(events: Iterable[Event], redactions: Sequence[tuple[str, str]]) -> Iterator[Event]:
    """Yield the events with the given (actor, field) pairs hidden. Frames still report their original size."""
    for event in events:
        match event:
            case FrameEvent():
                event.redact(_without(event, redactions))
            case BadBytes():
                event.data = b""
                event.start = 0
                event.end = 0
            case _:
                pass
        yield event


def _without(event: FrameEvent, redactions: Sequence[tuple[str, str]]) -> Frame:
    content = event.decoded
    if isinstance(content, PayloadError):
        return Frame(event.frame.type, event.frame.name, b"\xc0")  # it might contain a secret
    fields = dict(content.fields)
    match content.kind:
        case "ASK_REQ" if commands := forwarded_commands(content):
            fields["message"] = fields["message"] | {
                "commands": [[bytes(len(data)), None] for data in commands]
            }
        case "ACTOR_MSG" | "ASK_REQ":
            fields["message"] = _message(content.name, fields["message"], redactions)
        case "ASK_RES":
            hide = {field for _, field in redactions}
            fields |= {name: _hidden(_reply(fields[name]), hide) for name in ("value",) if name in fields}
            fields |= {name: HIDDEN for name in ("text",) if name in fields}
            fields |= {name: b"\0" * len(fields[name]) for name in ("error",) if name in fields}
        case "APPEND_ENTRIES_REQ":
            fields["entries"] = [_entry(entry) for entry in fields["entries"]]
        case "INSTALL_SNAPSHOT_REQ":
            fields["data"] = b"\0" * len(fields["data"])
        case "REQUESTS" | "RESPONSES":
            name = content.kind.lower()
            fields[name] = b"\0" * len(fields[name])
        case "HEARTBEAT":
            fields["payload"] = b"\xc0"
        case _:
            return event.frame
    return encoded(_changed(content, fields))


def _message(receiver: str, value: Any, redactions: Sequence[tuple[str, str]]) -> Any:
    """Redact a message. A relayed one is encoded, so `_hidden` would not find its fields."""
    actors = ["*", receiver]
    match value:
        case [_, str(address), *_] if receiver == "$relay":  # SHARD-7
            actors.append(address)
            value = _zeroed(value)
        case {"commands": items} if receiver == "$commands":  # EXECUTE-6
            value = value | {"commands": _zeroed(items)}
        case ["message", *_] if receiver == "$topics":  # TOPIC-1
            value = _zeroed(value)
        case ["client ask" | "client send", *_]:  # SHARD-8
            value = _zeroed(value)
        case _:
            pass
    hide = {field for actor, field in redactions if actor in actors}
    return _hidden(value, hide) if hide else value


def _reply(value: Any) -> Any:
    """Hide the encoded values in a built-in actor's reply. Only its shape tells it from other replies."""
    match value:
        case ["reply", bytes(), *_]:  # SHARD-8
            return _zeroed(value)
        case {"index": _, "results": _} | {"commands": [*_]} | {"result": _, "entries": [*_]}:
            return _zeroed(value)  # the answers to `execute`, `watch` (EXECUTE-7) and `casty log`
        case ["rejected" | "failed" | "error" as status, *details]:
            return [status, *(HIDDEN for _ in details)]
        case _:
            return value


def _zeroed(value: Any) -> Any:
    """Return a copy of nested lists and maps in which all bytes are zero."""
    if is_dict(value):
        return {key: _zeroed(item) for key, item in value.items()}
    if is_list(value):
        return [_zeroed(item) for item in value]
    return bytes(len(value)) if isinstance(value, bytes) else value


def _changed(content: Message, fields: dict[str, Any]) -> Message:
    return message(content.kind, content.name, **fields)


def _entry(entry: Entry) -> Entry:
    return entry._replace(data=b"\0" * len(entry.data)) if entry.kind == "command" else entry


def _hidden(value: Any, fields: set[str]) -> Any:
    """Return a copy of a value in which the named fields are replaced with a placeholder, at any depth."""
    if "*" in fields:
        return HIDDEN
    if is_dict(value):
        return {key: HIDDEN if key in fields else _hidden(item, fields) for key, item in value.items()}
    if isinstance(value, Dataclass):
        # An optional field is encoded (COMMIT-8), and may be one of the named fields or contain one.
        optional = {name: pack(HIDDEN) for name in value.fields if name.endswith("?")}
        return Dataclass(value.tag, _hidden(value.fields, fields) | optional)
    if is_list(value):
        return [_hidden(item, fields) for item in value]
    if is_tuple(value) and not hasattr(value, "_fields"):  # named tuples hold no user data
        return tuple(_hidden(item, fields) for item in value)
    return value
