"""Vectors for the frame itself (layout, partial arrival, size limit) and for PING, ERROR and lookups."""

from typing import Any

from spec.tools.vectors.msgpack_encoder import (
    Plain,
    as_bytes,
    deep_tuple,
    extension,
    fields,
    mapping,
    raw,
    sint,
    text,
    uint,
)
from spec.tools.vectors.vector import Group, valid

PING = fields(id=7, pong=False)

FRAMES = Group(
    "valid/frames.json",
    "The frame: type, name, payload and their lengths, however TCP cuts them",
    (
        valid("FRAME-PLAIN", 2, "counter", fields(id=1), "The layout, byte by byte", "FRAME-1"),
        valid("FRAME-EMPTY-NAME", 17, "", PING, "A name of no bytes", "FRAME-1", "PEER-8"),
        valid(
            "FRAME-UTF8-NAME", 2, "größe-☃-𝄞", fields(id=1), "Lengths count bytes, not characters", "FRAME-1"
        ),
        valid("FRAME-LONG-NAME", 2, "n" * 300, fields(id=1), "Both bytes of the name length count", "FRAME-1"),
        valid(
            "FRAME-LONG-PAYLOAD",
            1,
            "counter",
            "p" * 70_000,
            "Three bytes of the payload length count",
            "FRAME-1",
            "VALUE-1",
        ),
        valid("FRAME-AT-LIMIT", 17, "", PING, "A frame of exactly the limit is accepted", "FRAME-4", limit=18),
        valid("FRAME-CUT-HEAD", 17, "", PING, "Cut within the name length", "FRAME-2", chunks=(2,)),
        valid("FRAME-CUT-LENGTH", 17, "", PING, "Cut within the payload length", "FRAME-2", chunks=(5,)),
        valid("FRAME-CUT-PAYLOAD", 17, "", PING, "Cut within the payload", "FRAME-2", chunks=(12,)),
        valid(
            "FRAME-CUT-NAME", 2, "☃", fields(id=1), "Cut within a character of the name", "FRAME-2", chunks=(4,)
        ),
        valid("FRAME-CUT-BYTES", 17, "", PING, "A byte at a time", "FRAME-2", chunks=(1,) * 17),
        valid("HEARTBEAT-NIL", 9, "", None, "The legacy type is read and ignored", "FRAME-7"),
        valid(
            "HEARTBEAT-NAMED", 9, "n1", fields(term=3), "With any name and payload", "FRAME-7", canonical=False
        ),
        valid(
            "HEARTBEAT-NO-MSGPACK",
            9,
            "",
            raw(b"\xc1\xc1"),
            "Even with no msgpack in it",
            "FRAME-7",
            canonical=False,
        ),
    ),
)

CONTROL = Group(
    "valid/control.json",
    "PING and ERROR",
    (
        valid("PING-QUESTION", 17, "", fields(id=0, pong=False), "Is the peer alive?", "PEER-8"),
        valid("PING-ANSWER", 17, "", fields(id=0, pong=True), "The answer, with pong true", "PEER-8"),
        valid("PING-LARGEST-ID", 17, "", fields(id=2**64 - 1, pong=False), "u64 ends at 2^64-1", "PAYLOAD-3"),
        valid(
            "ERROR-PLAIN",
            16,
            "",
            fields(code="BAD_PAYLOAD", rule="PAYLOAD-2", text="PING.id is missing"),
            "An ERROR describes what was wrong",
            "ERROR-1",
        ),
        valid(
            "ERROR-NOT-PERMITTED",
            16,
            "",
            fields(code="FRAME_NOT_PERMITTED", rule="HELLO-15", text="web is no member"),
            "The role of the receiver does not allow a frame that it has sent",
            "HELLO-15",
        ),
        valid(
            "ERROR-UNKNOWN-CODE",
            16,
            "",
            fields(code="SOMETHING_NEW", rule="NEW-1", text="a\nb\x1b[31m \U0001f600"),
            "A code of a later version, and a text that must be escaped before it is logged",
            "ERROR-1",
        ),
    ),
)

LONGER_ONES = (
    ("UINT8", uint(1, 1)),
    ("UINT16", uint(1, 2)),
    ("UINT32", uint(1, 4)),
    ("UINT64", uint(1, 8)),
    ("INT8", sint(1, 1)),
    ("INT16", sint(1, 2)),
    ("INT32", sint(1, 4)),
    ("INT64", sint(1, 8)),
)
LONGER_MAPS = (
    ("STR8-KEY", mapping((text("id", 1), 1)), "The key as str 8"),
    ("STR16-KEY", mapping((text("id", 2), 1)), "The key as str 16"),
    ("STR32-KEY", mapping((text("id", 4), 1)), "The key as str 32"),
    ("MAP16", mapping(("id", 1), width=2), "The map as map 16"),
    ("MAP32", mapping(("id", 1), width=4), "The map as map 32"),
)


def with_unknown(id: str, value: Plain, comment: str) -> Any:
    """A LOOKUP_REQ with this value in a field that no receiver knows."""
    return valid(
        f"LOOKUP-UNKNOWN-{id}", 2, "a", fields(id=1, since=value), comment, "PAYLOAD-1", canonical=False
    )


LOOKUPS = Group(
    "valid/lookups.json",
    "LOOKUP_REQ and LOOKUP_RES, and with them: formats of every width, order of fields, unknown fields",
    (
        valid("LOOKUP-ASKED", 2, "counter", fields(id=1), "A lookup of an actor", "MSG-7"),
        valid(
            "LOOKUP-FOUND",
            3,
            "counter",
            fields(id=1, found=True, actor_class="shop.orders:Counter"),
            "Found, with its class",
            "MSG-7",
        ),
        valid("LOOKUP-FOUND-BARE", 3, "counter", fields(id=1, found=True), "Found, without its class", "MSG-7"),
        valid("LOOKUP-NOT-FOUND", 3, "counter", fields(id=1, found=False), "No", "MSG-7"),
        *(
            valid(
                f"LOOKUP-{name}", 2, "a", fields(id=one), f"1 as {name.lower()}", "PAYLOAD-3", canonical=False
            )
            for name, one in LONGER_ONES
        ),
        *(
            valid(f"LOOKUP-{name}", 2, "a", payload, comment, "PAYLOAD-1", "PAYLOAD-7", canonical=False)
            for name, payload, comment in LONGER_MAPS
        ),
        valid(
            "LOOKUP-ORDER",
            3,
            "a",
            fields(found=True, id=1),
            "Fields in another order than the table's",
            "PAYLOAD-7",
            canonical=False,
        ),
        with_unknown(
            "FIELD",
            fields(version=2, tags=[None, True]),
            "A field of a later version is ignored, whatever it holds",
        ),
        with_unknown(
            "EXTENSION", extension(99, b"?"), "A receiver ignores an extension value in an unknown field"
        ),
        valid(
            "LOOKUP-UNKNOWN-DEEP",
            2,
            "a",
            as_bytes(fields(id=1, since=[deep_tuple(254)])),
            "256 levels in all, the bodies of extension values included",
            "PAYLOAD-6",
            canonical=False,
        ),
        with_unknown(
            "KEYS",
            mapping((1, None), (1.0, None), (True, None)),
            "Keys of any kind except arrays and maps; a receiver does not check whether some are equal",
        ),
        valid(
            "LOOKUP-REPEATED-KEY",
            2,
            "a",
            mapping(("id", 1), ("id", 1)),
            "A repeated key, which is not allowed. A receiver may take either value",
            "PAYLOAD-5",
            canonical=False,
        ),
    ),
)
