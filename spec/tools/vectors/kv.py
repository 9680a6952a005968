"""Vectors for the `$kv` service: commands with their results, snapshots and digests (KV-4 to KV-6)."""

import hashlib
from typing import Any

from spec.tools.vectors.msgpack_encoder import (
    Plain,
    encode,
    extension,
    fields,
    mapping,
    packed,
    raw,
    text,
    uint,
)
from spec.tools.vectors.vector import Group

type Step = dict[str, Any]
BAD = raw(b"")
"""The result of a command that is refused: bad_request."""


def step(command: Plain, result: Plain) -> Step:
    outcome = {"error": "bad_request"} if result is BAD else {"value": encode(result).json}
    return {"command": encode(command).json, "data": packed(command).hex(), **outcome}


def put(key: str, value: Plain) -> Step:
    return step(fields(op="put", key=key, value=value), None)


def get(key: str, result: Plain) -> Step:
    return step(fields(op="get", key=key), result)


def cas(key: str, expect: Plain, value: Plain, result: Plain) -> Step:
    return step(fields(op="cas", key=key, expect=expect, value=value), result)


def incr(key: str, by: Plain, result: Plain) -> Step:
    return step(fields(op="incr", key=key, value=by), result)


def append(key: str, more: Plain, result: Plain) -> Step:
    return step(fields(op="append", key=key, value=more), result)


def delete(key: str, result: Plain) -> Step:
    return step(fields(op="delete", key=key), result)


def run(id: str, comment: str, *steps: Step, state: tuple[tuple[str, Plain], ...], rule: str = "KV-6") -> Any:
    """A vector of commands in log order. `state` is the state after them, in the order of a snapshot."""
    snapshot = packed(state)
    return {
        "id": f"KV-{id}",
        "comment": comment,
        "rules": [rule, "KV-5"],
        "commands": list(steps),
        "snapshot": snapshot.hex(),
        "sha256": hashlib.sha256(snapshot).hexdigest(),
    }


MOST, LEAST = 2**64 - 1, -(2**63)
INF, MINUS_INF, NAN = float("inf"), float("-inf"), float("nan")
CLEF = "\U0001d11e"
EVERYTHING = (
    ("bin", b"\x00\xff"),
    ("empty", ""),
    ("false", False),
    ("float", 1.0),
    ("int", -33),
    ("least", LEAST),
    ("most", MOST),
    ("nil", None),
    ("str", "s" * 32),
    ("true", True),
    ("zero", -0.0),
)

KV = Group(
    "kv.json",
    "Commands of $kv with their results, and the snapshot and digest of the state after them",
    (
        run("NOTHING", "The state before all commands", get("a", None), state=(), rule="KV-4"),
        run(
            "PUT",
            "A key holds what was put last, and nil is a value",
            put("a", 1),
            put("a", "x"),
            get("a", "x"),
            put("b", None),
            get("b", None),
            get("c", None),
            state=(("a", "x"), ("b", None)),
        ),
        run(
            "VALUES",
            "Every kind of value, at its ends",
            *(put(key, value) for key, value in reversed(EVERYTHING)),
            state=EVERYTHING,
        ),
        run(
            "ORDER",
            "Keys are sorted by their bytes in UTF-8, which is not the order of UTF-16",
            *(put(key, None) for key in (CLEF, "\uffff", "b", "B", "a", "é", "", "a\0")),
            state=tuple((key, None) for key in ("", "B", "a", "a\0", "b", "é", "\uffff", CLEF)),
        ),
        run(
            "CAS",
            "Kind and value are compared; nil expects nil, or no such key",
            put("a", 1),
            cas("a", True, 2, False),
            cas("a", 1.0, 2, False),
            cas("a", None, 2, False),
            cas("a", 1, "1", True),
            cas("a", b"1", 2, False),
            cas("a", "1", 0.0, True),
            cas("a", -0.0, True, True),
            cas("a", 1, 2, False),
            cas("b", 1, 2, False),
            cas("b", None, None, True),
            cas("b", None, 2, True),
            state=(("a", True), ("b", 2)),
        ),
        run(
            "INCR",
            "The sum of integers is an integer; with a float it is a float",
            incr("a", 1, 1),
            incr("a", -3, -2),
            incr("a", 2.5, 0.5),
            incr("a", 1, 1.5),
            put("b", None),
            incr("b", 1.0, 1.0),
            put("c", 2**63),
            incr("c", 0.5, 2.0**63),
            put("d", MOST),
            incr("d", -1, 2**64 - 2),
            state=(("a", 1.5), ("b", 1.0), ("c", 2.0**63), ("d", 2**64 - 2)),
        ),
        run(
            "INCR-REFUSED",
            "If there is no sum, the value does not change",
            put("a", MOST),
            incr("a", 1, BAD),
            put("b", LEAST),
            incr("b", -1, BAD),
            put("c", True),
            incr("c", 1, BAD),
            put("d", "1"),
            incr("d", 1, BAD),
            put("e", INF),
            incr("e", MINUS_INF, BAD),
            incr("f", True, BAD),
            incr("f", None, BAD),
            state=(("a", MOST), ("b", LEAST), ("c", True), ("d", "1"), ("e", INF)),
        ),
        run(
            "APPEND",
            "The length is in code points, not in bytes or UTF-16 units",
            append("a", "größe", 5),
            append("a", CLEF, 6),
            append("a", "e\u0301", 8),
            put("b", None),
            append("b", "", 0),
            put("c", 1),
            append("c", "x", BAD),
            append("a", b"x", BAD),
            append("d", 1, BAD),
            state=(("a", "größe" + CLEF + "e\u0301"), ("b", ""), ("c", 1)),
        ),
        run(
            "DELETE",
            "Whether the key was there, even if it held nil",
            put("a", 1),
            put("b", None),
            delete("a", True),
            delete("a", False),
            delete("b", True),
            delete("c", False),
            state=(),
        ),
        run(
            "OTHER-KEYS",
            "Unknown keys are ignored, and any order and format is accepted",
            step(fields(op="put", key="a", value=1, origin=b"n" * 16, number=7), None),
            step(mapping((text("value", 4), uint(1, 8)), (text("key", 2), text("b", 4)), ("op", "incr")), 1),
            step(fields(op="get", key="a", value=[], expect=NAN), 1),
            step(mapping(("op", "get"), ("key", "a"), (1, None)), 1),
            state=(("a", 1), ("b", 1)),
            rule="KV-4",
        ),
        run(
            "NO-REQUEST",
            "Data that is not a request changes nothing, on any node",
            put("a", 1),
            *(
                step(command, BAD)
                for command in (
                    None,
                    7,
                    ("put", "a", 2),
                    mapping(),
                    fields(op="fly", key="a"),
                    fields(op=b"put", key="a", value=2),
                    fields(op="PUT", key="a", value=2),
                    fields(key="a", value=2),
                    fields(op="put", value=2),
                    fields(op="put", key="a"),
                    fields(op="cas", key="a", value=2),
                    fields(op="put", key=b"a", value=2),
                    fields(op="put", key=1, value=2),
                    fields(op="put", key="a", value=[]),
                    fields(op="put", key="a", value=mapping()),
                    fields(op="put", key="a", value=NAN),
                    fields(op="put", key="a", value=extension(13, (2**64).to_bytes(9))),
                    fields(op="put", key="a", value=extension(3, [1])),
                    fields(op="cas", key="a", expect=[], value=2),
                    fields(op="cas", key="a", expect=NAN, value=2),
                )
            ),
            state=(("a", 1),),
            rule="KV-4",
        ),
    ),
)
