"""Valid messages in which a test can change single fields."""

from typing import Any

from conformance._protocol import PROTOCOL_VERSION
from conformance.wire.frame import Frame
from conformance.wire.message import Entry, Message, Server, encode, encode_configuration, message

MEMBERS = tuple(Server(f"n{number}", bytes([number]) * 16) for number in (1, 2, 3))
CONFIGURATION = encode_configuration(bytes(16), MEMBERS)
_ANSWER = {"term": 5, "request_term": 5, "seq": 1}
FIELDS: dict[str, dict[str, Any]] = {
    "PEER_LIST.hello": {
        "version": PROTOCOL_VERSION,
        "cluster": "casty",
        "store_id": bytes(16),
        "boot_id": bytes(16),
        "lane": "raft",
        "address": "h:1",
        "expected_size": 3,
    },
    "PEER_LIST.peers": {"peers": [["n2", "h:2"]]},
    "ASK_REQ": {"id": 1, "message": None},
    "ASK_RES": {"id": 1, "value": None},
    "VOTE_REQUEST": {
        "term": 5,
        "seq": 1,
        "last_log_index": 9,
        "last_log_term": 4,
        "formation": False,
        "members": MEMBERS,
    },
    "APPEND_ENTRIES_REQ": {
        "term": 5,
        "seq": 2,
        "prev_log_index": 7,
        "prev_log_term": 2,
        "entries": [Entry(4, "noop", b""), Entry(5, "command", b"x")],
        "leader_commit": 7,
    },
    "INSTALL_SNAPSHOT_REQ": {
        "term": 5,
        "seq": 3,
        "last_included_index": 9,
        "last_included_term": 5,
        "members": MEMBERS,
        "configuration": CONFIGURATION,
        "size": 1,
        "checksum": 0,
        "offset": 0,
        "data": b"x",
        "done": True,
    },
    "VOTE_RESPONSE": {**_ANSWER, "vote_granted": True},
    "APPEND_ENTRIES_RES": {**_ANSWER, "success": True, "match_index": 9},
    "INSTALL_SNAPSHOT_RES": {**_ANSWER, "last_included_index": 9, "offset": 1, "installed": True},
    "PING": {"id": 7, "pong": False},
}


def valid(kind: str, name: str = "n1", /, **changes: Any) -> Message:
    """Return a valid message of this kind with some fields changed. The value `...` removes a field."""
    fields = FIELDS[kind.removeprefix("PRE_")] | changes
    return message(kind, name, **{field: value for field, value in fields.items() if value is not ...})


def built(kind: str, name: str = "n1", /, **changes: Any) -> Frame:
    """Return the encoded frame of `valid(kind, name, **changes)`."""
    return encode(valid(kind, name, **changes))
