"""Messages: encodes and decodes the payload of a frame by the field names of the specification."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from conformance import _protocol as protocol
from conformance.wire import examine as reading
from conformance.wire.extension import lowered
from conformance.wire.frame import Frame
from conformance.wire.msgpack_writer import is_list, is_tuple, pack
from conformance.wire.problem import PayloadError
from conformance.wire.structs import Boot, Configuration, Entry, Peer, Server

__all__ = [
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

    `kind` is the type as in the specification; a PEER_LIST has one of two forms, ``PEER_LIST.hello`` or
    ``PEER_LIST.peers``. `name` is the name of the frame. `fields` has the present fields by name: lists are
    tuples, structs are `Server`, `Entry` and `Peer`, and `value` describes user values. The value of
    ACTOR_MSG is its field ``message``, the bytes of HEARTBEAT are its ``payload``.
    """

    kind: str
    name: str
    fields: Mapping[str, Any]

    def __getitem__(self, field: str) -> Any:
        return self.fields[field]

    def get(self, field: str, default: Any = None) -> Any:
        """The field, or `default` if it is absent."""
        return self.fields.get(field, default)


def message(kind: str, name: str, /, **fields: Any) -> Message:
    """Creates a message with these fields. Leave out optional fields that should be absent."""
    return Message(kind, name, MappingProxyType(fields))


def encode(message: Message) -> Frame:
    """The frame of a message: known fields in the order of the table, then the others, in their shortest
    formats.

    Does not check the fields: they may be missing, unknown, of a wrong kind or `packing.Raw` bytes. Raises
    `KeyError` for an unknown message kind, and the errors of `value.pack`.
    """
    type = _TYPES[message.kind.partition(".")[0]]
    fields = message.fields
    if type == protocol.ACTOR_MSG:
        payload = pack(fields["message"], lowered)
    elif type == protocol.HEARTBEAT:
        payload = fields.get("payload", pack(None))
    else:
        payload = pack(_ordered(fields, protocol.SHAPES[message.kind]), lowered)
    return Frame(type, message.name.encode(), payload)


def decode(frame: Frame, *, first: bool | None = None) -> Message:
    """Decodes a frame. Raises `PayloadError`, and no other error, if it breaks a rule.

    `first` says whether it is the first frame in its direction, which must be a hello. If that is not known
    (None), a PEER_LIST with a version is a hello. Unknown fields are left out.
    """
    found = reading.examine(frame, first)
    if found.problems:
        raise found.problems[0]
    return Message(found.kind, found.name, MappingProxyType(found.fields))


def check(frame: Frame, *, first: bool | None = None) -> list[PayloadError]:
    """All errors of the frame, sorted by stage and then by position. `decode` raises the first."""
    return reading.examine(frame, first).problems


def encode_configuration(
    cluster_id: bytes,
    voters: Sequence[Server],
    *,
    outgoing: Sequence[Server] = (),
    learners: Sequence[Server] = (),
    newcomers: Sequence[Server] = (),
    **more: object,
) -> bytes:
    """The data of an entry of kind members, with `more` fields. Does not check or sort the servers."""
    lists = {"voters": voters, "outgoing": outgoing, "learners": learners, "newcomers": newcomers}
    plain = {name: _plain(list(servers)) for name, servers in lists.items()}
    return pack({"cluster_id": cluster_id, **plain, **more})


def decode_configuration(data: bytes) -> Configuration:
    """Decodes the data of an entry of kind members, or the configuration in a snapshot.

    Raises `PayloadError` if it breaks a rule.
    """
    return reading.configuration(data)


def _ordered(fields: Mapping[str, Any], table: tuple[protocol.Field, ...]) -> dict[str, Any]:
    known = [field.name for field in table if field.name in fields]
    values = {field.name for field in table if field.kind == "value"}
    others = [name for name in fields if name not in known]
    return {name: fields[name] if name in values else _plain(fields[name]) for name in known + others}


def _plain(value: Any) -> Any:
    """Converts structs to the arrays and maps that they are on the wire."""
    if isinstance(value, Entry):
        return value._asdict()
    if is_list(value) or is_tuple(value):
        return [_plain(item) for item in value]
    return value
