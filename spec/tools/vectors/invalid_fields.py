"""Invalid vectors: every payload field omitted in turn, and given each wrong type."""

from collections.abc import Iterator
from typing import Any

from spec.tools.vectors.hello import BOOT, CLUSTER, STORE
from spec.tools.vectors.msgpack_encoder import Plain, fields, frame, mapping
from spec.tools.vectors.raft import COMMAND, CONFIGURATION, MEMBERS
from spec.tools.vectors.vector import Group, invalid

# For each type of field, the wrong values: a name that becomes part of the id, the value, the broken rule.
WRONG: dict[str, tuple[tuple[str, Plain, str], ...]] = {
    "u63": (
        ("NIL", None, "PAYLOAD-2"),
        ("BOOL", True, "PAYLOAD-3"),
        ("FLOAT", 1.0, "PAYLOAD-3"),
        ("NEGATIVE", -1, "PAYLOAD-3"),
        ("TOO-LARGE", 2**63, "PAYLOAD-3"),
        ("STR", "1", "PAYLOAD-3"),
    ),
    "u64": (
        ("NIL", None, "PAYLOAD-2"),
        ("BOOL", True, "PAYLOAD-3"),
        ("FLOAT", 1.0, "PAYLOAD-3"),
        ("NEGATIVE", -1, "PAYLOAD-3"),
        ("STR", "1", "PAYLOAD-3"),
    ),
    "bool": (("NIL", None, "PAYLOAD-2"), ("INT", 1, "PAYLOAD-2"), ("STR", "true", "PAYLOAD-2")),
    "str": (("NIL", None, "PAYLOAD-2"), ("BIN", b"raft", "PAYLOAD-4"), ("INT", 1, "PAYLOAD-4")),
    "choice": (("NIL", None, "PAYLOAD-2"), ("BIN", b"raft", "PAYLOAD-2"), ("OTHER", "RAFT", "PAYLOAD-2")),
    "bin": (("NIL", None, "PAYLOAD-2"), ("STR", "abc", "PAYLOAD-4"), ("ARRAY", [1], "PAYLOAD-4")),
    "bin16": (
        ("NIL", None, "PAYLOAD-2"),
        ("STR", "s" * 16, "PAYLOAD-4"),
        ("SHORT", b"s" * 15, "PAYLOAD-4"),
        ("LONG", b"s" * 17, "PAYLOAD-4"),
    ),
    "list": (("NIL", None, "PAYLOAD-2"), ("MAP", mapping(), "PAYLOAD-2"), ("ELEMENT", [None], "PAYLOAD-2")),
}

# For each type of frame a valid payload: by field its type and value. A ? marks an optional field.

type Payload = dict[str, tuple[str, Plain]]

VOTE_REQUEST: Payload = {
    "term": ("u63", 5),
    "seq": ("u64", 1),
    "last_log_index": ("u63", 100),
    "last_log_term": ("u63", 4),
    "formation": ("bool", False),
    "members": ("list", MEMBERS),
}
ANSWER: Payload = {"term": ("u63", 5), "request_term": ("u63", 5), "seq": ("u64", 1)}
VOTE: Payload = {**ANSWER, "vote_granted": ("bool", True)}

SHAPES: tuple[tuple[int, str, Payload], ...] = (
    (2, "LOOKUP-REQ", {"id": ("u64", 1)}),
    (3, "LOOKUP-RES", {"id": ("u64", 1), "found": ("bool", True), "actor_class": ("str?", "m:C")}),
    (
        4,
        "HELLO",
        {
            "version": ("u64", 2),
            "cluster": ("str", "casty"),
            "cluster_id": ("bin16?", CLUSTER),
            "store_id": ("bin16", STORE),
            "boot_id": ("bin16", BOOT),
            "lane": ("choice", "raft"),
            "address": ("str", "10.0.0.1:8001"),
            "expected_size": ("u63", 3),
            "member": ("bool?", True),
            "revision": ("u63?", 7),
            "boots": ("list?", [[BOOT, 7]]),
        },
    ),
    (
        4,
        "PEERS",
        {
            "peers": ("list", []),
            "revision": ("u63?", 7),
            "cluster_id": ("bin16?", CLUSTER),
            "leader": ("str?", "n2"),
        },
    ),
    (5, "ASK-REQ", {"id": ("u64", 1), "timeout_ms": ("u63?", 5), "message": ("value", None)}),
    (
        6,
        "ASK-RES",
        {
            "id": ("u64", 1),
            "code": ("str?", "ACTOR_FAILED"),
            "error_type": ("str?", "ValueError"),
            "text": ("str?", "no"),
        },
    ),
    (7, "VOTE-REQUEST", VOTE_REQUEST),
    (8, "VOTE-RESPONSE", VOTE),
    (
        12,
        "APPEND-REQ",
        {
            "term": ("u63", 5),
            "seq": ("u64", 2),
            "prev_log_index": ("u63", 100),
            "prev_log_term": ("u63", 4),
            "entries": ("list", [COMMAND]),
            "leader_commit": ("u63", 99),
        },
    ),
    (
        13,
        "APPEND-RES",
        {
            **ANSWER,
            "success": ("bool", False),
            "match_index": ("u63", 0),
            "conflict_index": ("u63?", 9),
            "conflict_term": ("u63?", 3),
        },
    ),
    (
        14,
        "SNAPSHOT-REQ",
        {
            "term": ("u63", 5),
            "seq": ("u64", 3),
            "last_included_index": ("u63", 90),
            "last_included_term": ("u63", 4),
            "members": ("list", MEMBERS),
            "configuration": ("bin", CONFIGURATION),
            "size": ("u63", 11),
            "checksum": ("u63", 0),
            "offset": ("u63", 0),
            "data": ("bin", b"hello"),
            "done": ("bool", False),
        },
    ),
    (
        15,
        "SNAPSHOT-RES",
        {**ANSWER, "last_included_index": ("u63", 90), "offset": ("u63", 6), "installed": ("bool", False)},
    ),
    (16, "ERROR", {"code": ("str", "X"), "rule": ("str", "X-1"), "text": ("str", "x")}),
    (17, "PING", {"id": ("u64", 7), "pong": ("bool", False)}),
    (18, "PRE-VOTE-REQUEST", VOTE_REQUEST),
    (19, "PRE-VOTE-RESPONSE", VOTE),
    (20, "TIMEOUT-NOW", {"term": ("u63", 5)}),
)


def _all() -> Iterator[dict[str, Any]]:
    for type, name, good in SHAPES:
        more = {"form": "hello", "connection": "close"} if name == "HELLO" else {"connection": "keep"}
        for id, payload, comment, rule in _broken(f"BAD-{name}", good):
            wire = frame(type, "n1", payload)
            error = () if name == "ERROR" else "BAD_PAYLOAD"
            yield invalid(id, wire, comment, rule, stage="schema", error=error, **more)


def _broken(name: str, good: Payload) -> Iterator[tuple[str, Plain, str, str]]:
    """Yields each wrong variant of a payload: id, payload, comment, rule."""
    payload = {field: value for field, (_, value) in good.items()}
    keyed = mapping((1, None), *payload.items())
    yield f"{name}-ARRAY", list(payload.values()), "An array of the fields, not a map", "PAYLOAD-1"
    yield f"{name}-NIL", None, "nil, not a map", "PAYLOAD-1"
    yield f"{name}-KEY", keyed, "A key that is no str", "PAYLOAD-1"
    for field, (kind, _) in good.items():
        id = f"{name}-{field.upper().replace('_', '-')}"
        if not kind.endswith("?"):
            rest = fields(**{other: value for other, value in payload.items() if other != field})
            yield f"{id}-MISSING", rest, f"{field} is missing", "PAYLOAD-2"
        for why, value, rule in WRONG.get(kind.removesuffix("?"), ()):
            comment = f"{field}: {why.lower().replace('-', ' ')}"
            yield f"{id}-{why}", fields(**(payload | {field: value})), comment, rule


FIELDS = Group(
    "invalid/fields.json",
    "For each field of each payload: missing, of another kind, or out of range. The frame has no effect",
    tuple(_all()),
)
