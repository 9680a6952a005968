"""The fields that filters and `-o fields=…` accept, and how to look them up in an event.

A name is either in `METADATA_FIELDS` or a payload field from the specification, such as `term`. Dots select
nested fields of structs and user values, as in `entries.kind` or `message.op`. A path through a list yields a
value for each element.
"""

from collections.abc import Iterable
from typing import Any, Final, get_args

from conformance._protocol import SHAPES, STRUCTS, TYPE_NAMES, Field
from conformance.trace.record import Fate
from conformance.wire.describe import value_text
from conformance.wire.extension import Collection, NamedMember
from conformance.wire.message import Message
from conformance.wire.msgpack_writer import is_dict, is_list, is_set, is_tuple
from conformance.wire.problem import PayloadError
from conformance.wire.value import Dataclass, EnumMember, Ref
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.requests import (
    QUEUE_PREFIX,
    REQUEST_FIELDS,
    collection_items,
    decode_commands,
    decode_fields,
    decode_items,
)

METADATA_FIELDS: Final = {
    "number": "the frame's number in the input, from 1",
    "time": "seconds since the input began",
    "conn": "the connection's number",
    "src": "the sending node, or its address",
    "dst": "the receiving node, or its address",
    "type": "the type: its name, alias or number",
    "kind": 'the type with its form, such as "PEER_LIST.hello"',
    "name": "the frame's name: an actor's or the sender's",
    "actor": "the addresses of the actors that it concerns",
    "job": "the classes of the jobs that it concerns",
    "command": "the values of the log commands that it replicates or forwards",
    "heartbeat": "whether it is a heartbeat, or the successful response to one",
    "size": "the frame's total size in bytes",
    "offset": "the frame's offset in the stream of its direction",
    "fate": "what the proxy did with it: passed, dropped, held …",
    "error": "the code of its error, such as BAD_PAYLOAD",
    "rule": "the rule that it breaks",
}
"""The fields that describe a frame or its decoding error rather than its payload, with their descriptions."""

PAYLOAD_FIELDS: Final = frozenset(field.name for fields in SHAPES.values() for field in fields)
"""The top-level fields of payloads."""

_KINDS: Final = {*SHAPES, *(TYPE_NAMES.get(number, f"type {number}") for number in range(256))}
_STATUSES: Final = (
    *("ok", "rejected", "failed", "expired", "outdated", "early", "unchanged"),
    *("not_executed", "overloaded", "invalid", "disk_full", "unsupported", "uncertain"),
)
"""The statuses of a response (SESSION-3)."""

_TOP_LEVEL: Final = (
    *(Field(name, "u64") for name in ("number", "conn", "size", "offset")),
    *(Field(name, "str") for name in ("src", "dst", "name", "actor", "job", "error", "rule")),
    Field("heartbeat", "bool"),
    Field("command", "value"),
    Field("time", "float"),
    Field("type", "u8"),
    Field("kind", "str", choices=tuple(sorted(_KINDS))),
    Field("fate", "str", choices=get_args(Fate.__value__)),
    *(field for fields in SHAPES.values() for field in fields),
)

INNER: Final[dict[str, tuple[Field, ...]]] = {
    **{field.name: STRUCTS[field.kind[5:-1]] for field in _TOP_LEVEL if field.kind.startswith("list<")},
    "requests": (
        Field("kind", "str", choices=tuple(REQUEST_FIELDS)),
        *(Field(name, "u63") for name in ("id", "first_open", "serial", "after", "budget", "token")),
        *(Field(name, "str") for name in ("address", "name", "key")),
        *(Field(name, "value") for name in ("message", "context")),
        *(Field(name, "bin") for name in ("session", "known", "cursor")),
        Field("up_to_date", "bool"),
    ),
    "responses": (
        Field("id", "u63"),
        Field("status", "str", choices=_STATUSES),
        Field("value", "value"),
        Field("error", "value"),
        Field("text", "str"),
        Field("version", "bin"),
    ),
    # The frame's own size and offset shadow those of a snapshot chunk.
    "payload": (Field("size", "u63"), Field("offset", "u63")),
}
"""The fields that may follow a name and a dot."""

_ALSO_IN: Final = {
    "id": ("REQUESTS", "RESPONSES"),
    "message": ("ACTOR_MSG", "REQUESTS"),
    "value": ("RESPONSES",),
    "text": ("RESPONSES",),
}
"""The other frames in which the field names of ASK_REQ and ASK_RES have the same meaning."""

ALL_TYPES: Final = frozenset(range(256))

ALIASES: Final = {
    "MSG": "ACTOR_MSG",
    "LQ": "LOOKUP_REQ",
    "LR": "LOOKUP_RES",
    "PEERS": "PEER_LIST",
    "ASK": "ASK_REQ",
    "ANS": "ASK_RES",
    "RV": "VOTE_REQUEST",
    "VR": "VOTE_RESPONSE",
    "AE": "APPEND_ENTRIES_REQ",
    "AR": "APPEND_ENTRIES_RES",
    "IS": "INSTALL_SNAPSHOT_REQ",
    "IR": "INSTALL_SNAPSHOT_RES",
    "ERR": "ERROR",
    "PV": "PRE_VOTE_REQUEST",
    "PR": "PRE_VOTE_RESPONSE",
    "TN": "TIMEOUT_NOW",
}
"""Short names of the most frequent types."""

TYPES: Final = {name: type for type, name in TYPE_NAMES.items()} | {
    alias: type for alias, name in ALIASES.items() for type, known in TYPE_NAMES.items() if known == name
}


def definitions(name: str) -> list[Field]:
    """Return the definitions of a field, which may differ between frame types. An unknown name has none."""
    first, *rest = name.split(".")
    scope: Iterable[Field] = _TOP_LEVEL
    if first in INNER and rest:
        scope = INNER[first]
        first, *rest = rest
    return [field for field in scope if field.name == first and (not rest or field.kind == "value")]


def frame_types(name: str) -> frozenset[int]:
    """Return the types of the frames that can have a field."""
    first = name.removeprefix("payload.").partition(".")[0]
    if name in ("actor", "job"):
        kinds = ["MSG", "LQ", "LR", "ASK", "ANS", "AE", "REQUESTS", "RESPONSES"]
    elif first == "command":
        kinds = ["ASK", "AE"]
    elif name in METADATA_FIELDS:
        return ALL_TYPES
    elif name.startswith("requests."):
        kinds = ["REQUESTS"]  # In a hello, `requests` is a number.
    else:
        kinds = [kind for kind, fields in SHAPES.items() if any(field.name == first for field in fields)]
        kinds += _ALSO_IN.get(first, ())
    return frozenset(TYPES[kind.partition(".")[0]] for kind in kinds)


def is_known(name: str) -> bool:
    """Return whether frames can have a field with this name."""
    return bool(definitions(name))


def values(event: Event, name: str) -> list[Any]:
    """Return all values of a field, or an empty list if the event does not have it."""
    if name == "actor":
        return list(event.actors) if isinstance(event, FrameEvent) else []
    if name == "job":
        actors = values(event, "actor")
        return [actor.removeprefix(QUEUE_PREFIX) for actor in actors if actor.startswith(QUEUE_PREFIX)]
    if name in METADATA_FIELDS and name != "command":
        found = _about(event, name)
        if found is not None or name not in PAYLOAD_FIELDS:
            return [] if found is None else [found]
    if not isinstance(event, FrameEvent) or isinstance(message := event.decoded, PayloadError):
        return []
    return _payload_values(message, name)


def _payload_values(message: Message, name: str) -> list[Any]:
    first, *rest = name.removeprefix("payload.").split(".")
    found: list[Any]
    if first == "command":
        found = decode_commands(message)
    elif first not in message.fields:
        if first not in _ALSO_IN:
            return []
        found = [item[first] for item in decode_items(message) if first in item]
    elif first in ("requests", "responses") and rest:
        # On the wire, nil stands for an absent key, context or cursor.
        found = [
            item
            for item in decode_items(message)
            if rest[0] in ("message", "value") or item.get(rest[0]) is not None
        ]
    else:
        found = [message.fields[first]]
    for step in rest:
        found = [value for holder in found for value in _within(holder, step)]
    return found


def shown(event: Event, name: str) -> str:
    """Format a field's values as one comma-separated column of `-o fields=…`."""
    if name == "type" and isinstance(event, FrameEvent):
        return event.frame.kind
    return ",".join(map(_text, values(event, name)))


def _about(event: Event, name: str) -> Any:
    match event:
        case FrameEvent():
            return _about_frame(event, name)
        case BadBytes():
            about = {"src": event.source, "dst": event.target, "offset": event.offset, "error": "NOT_A_FRAME"}
            return about.get(name, getattr(event, {"conn": "connection"}.get(name, name), None))
        case _:
            return {"time": event.time, "conn": getattr(event, "connection", None)}.get(name)


def _about_frame(event: FrameEvent, name: str) -> Any:
    match name:
        case "src":
            return event.source
        case "dst":
            return event.target
        case "conn":
            return event.connection
        case "type":
            return event.frame.type
        case "name":
            return event.frame.name.decode(errors="backslashreplace")
        case "kind":
            return event.frame.kind if isinstance(event.decoded, PayloadError) else event.decoded.kind
        case "heartbeat":
            return event.is_heartbeat
        case "error":
            return event.decoded.code if isinstance(event.decoded, PayloadError) else None
        case "rule":
            return event.decoded.rule if isinstance(event.decoded, PayloadError) else None
        case _:
            return getattr(event, name)


def _within(holder: Any, step: str) -> Iterable[Any]:
    """Return the values of the key or attribute `step` in `holder`, or in each element if it is a sequence."""
    if isinstance(holder, Collection):
        holder = collection_items(holder)
    if is_dict(holder):
        return [value for key, value in holder.items() if _text(key) == step]
    if isinstance(holder, Dataclass):
        fields = decode_fields(holder)
        if step in fields:
            return [fields[step]]
    if isinstance(holder, Dataclass | EnumMember | NamedMember | Ref):
        return [getattr(holder, step)] if hasattr(holder, step) and not step.startswith("_") else []
    if (names := getattr(holder, "_fields", None)) is not None:  # a named tuple
        return [getattr(holder, step)] if step in names else []
    if is_list(holder) or is_tuple(holder) or is_set(holder):
        return [value for item in holder for value in _within(item, step)]
    return []


def _text(value: Any) -> str:
    if is_list(value) or (is_tuple(value) and not hasattr(value, "_fields")):
        return "[" + " ".join(map(_text, value)) + "]"
    match value:
        case bytes():
            return value.hex()
        case bool():
            return "true" if value else "false"
        case None:
            return "nil"
        case str():
            return value if value.isprintable() else ascii(value)
        case float():
            return f"{value:.6f}"
        case int() if value.bit_length() > 64:
            return hex(value)  # Python refuses to write thousands of decimal digits
        case _:
            text = _whole(value)
            return text if text.isprintable() else ascii(text)


def _whole(value: object) -> str:
    try:
        return str(value)
    except ValueError:  # it contains such an integer
        return value_text(value)
