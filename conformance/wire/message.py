"""Converts between frames and messages, whose fields have the names used in the specification."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from conformance import _protocol as protocol
from conformance.wire import examine
from conformance.wire.extension import to_extension
from conformance.wire.frame import Frame
from conformance.wire.msgpack_writer import is_list, is_tuple, pack
from conformance.wire.problem import PayloadError
from conformance.wire.structs import Blocker, Boot, Configuration, Entry, Peer, Server

__all__ = [
    "Blocker",
    "Boot",
    "Configuration",
    "Entry",
    "Message",
    "PayloadError",
    "Peer",
    "Server",
    "check",
    "decode",
    "decode_configuration",
    "encode",
    "encode_configuration",
    "message",
]

_TYPES = {name: type for type, name in protocol.TYPE_NAMES.items()}


@dataclass(frozen=True, slots=True)
class Message:
    """A decoded frame.

    Attributes:
        kind: The frame type's name. A PEER_LIST is either ``PEER_LIST.hello`` or ``PEER_LIST.peers``.
        name: The frame's name: the sender's node id, or the name of an actor.
        fields: The fields that are present, by name. Lists are tuples, structs are the classes of
            `structs`, and user values are as described in `value`. The payload of an ACTOR_MSG is
            the field ``message``, and that of a HEARTBEAT is the field ``payload``.
    """

    kind: str
    name: str
    fields: Mapping[str, Any]

    def __getitem__(self, field: str) -> Any:
        return self.fields[field]

    def get(self, field: str, default: Any = None) -> Any:
        """Return the value of a field, or `default` if it is absent."""
        return self.fields.get(field, default)


def message(kind: str, name: str, /, **fields: Any) -> Message:
    """Create a message of type `kind` with the frame name `name`. Omit a field to make it absent."""
    return Message(kind, name, frozendict(fields))  # pyright: ignore[reportCallIssue] (its stub lacks this overload)


def encode(message: Message) -> Frame:
    """Encode a message as a frame in canonical form, without validating it.

    Known fields come first, in the specification's order. Fields may be missing, unknown, of the wrong type or
    `msgpack_writer.Raw` bytes, so that cases can send invalid messages.

    Raises:
        KeyError: The message's kind is unknown.
        TypeError: A value has a type that cannot be encoded.
        ValueError: A value is out of range.
    """
    type = _TYPES[message.kind.partition(".")[0]]
    fields = message.fields
    if type == protocol.ACTOR_MSG:
        payload = pack(fields["message"], to_extension)
    elif type == protocol.HEARTBEAT:
        payload = fields.get("payload", pack(None))
    else:
        payload = pack(_ordered(fields, protocol.SHAPES[message.kind]), to_extension)
    return Frame(type, message.name.encode(), payload)


def decode(frame: Frame, *, first: bool | None = None) -> Message:
    """Validate a frame and return it as a message, without its unknown fields.

    Args:
        frame: The frame to decode.
        first: Whether it is the first frame in its direction, and so must be a hello.
            If None, a PEER_LIST is taken for a hello if it has a `version` field.

    Raises:
        PayloadError: The frame breaks a rule. No input raises any other exception.
    """
    found = examine.examine(frame, first)
    if found.problems:
        raise found.problems[0]
    return Message(found.kind, found.name, frozendict(found.fields))  # pyright: ignore[reportCallIssue] (its stub lacks this overload)


def check(frame: Frame, *, first: bool | None = None) -> list[PayloadError]:
    """Return all errors in a frame, sorted by stage and position. `decode` raises only the first."""
    return examine.examine(frame, first).problems


def encode_configuration(
    cluster_id: bytes,
    voters: Sequence[Server],
    *,
    outgoing: Sequence[Server] = (),
    learners: Sequence[Server] = (),
    newcomers: Sequence[Server] = (),
    **more: object,
) -> bytes:
    """Return the data of a `members` log entry, with `more` as extra fields.

    The lists of servers are neither validated nor sorted, so that cases can send invalid ones.
    """
    lists = {"voters": voters, "outgoing": outgoing, "learners": learners, "newcomers": newcomers}
    plain = {name: _plain(list(servers)) for name, servers in lists.items()}
    return pack({"cluster_id": cluster_id, **plain, **more})


def decode_configuration(data: bytes) -> Configuration:
    """Decode the data of a `members` log entry, or the configuration in a snapshot.

    Raises:
        PayloadError: The data breaks a rule.
    """
    return examine.configuration(data)


def _ordered(fields: Mapping[str, Any], table: tuple[protocol.Field, ...]) -> dict[str, Any]:
    known = [field.name for field in table if field.name in fields]
    values = {field.name for field in table if field.kind == "value"}
    others = [name for name in fields if name not in known]
    return {name: fields[name] if name in values else _plain(fields[name]) for name in known + others}


def _plain(value: Any) -> Any:
    """Convert structs to the arrays and maps that represent them on the wire."""
    if isinstance(value, Entry):
        return value._asdict()
    if is_list(value) or is_tuple(value):
        return [_plain(item) for item in value]
    return value
