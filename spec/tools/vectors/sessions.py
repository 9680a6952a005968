"""The vector for the sessions of commands: a log with headers, and the sessions in the snapshot after it."""

from typing import Any

from spec.tools.vectors.msgpack_encoder import Plain, encode, fields, packed

A, B, C = (bytes([letter]) * 16 for letter in b"abc")
KEY = b"order-7"
KEY_MILLIS = 5000
OK: Plain = ["ok", packed(None)]


def put(key: str, value: int = 1) -> Plain:
    return fields(op="put", key=key, value=value)


def entry(about: str, header: list[Plain], command: Plain = None, *, runs: bool = False) -> dict[str, Any]:
    """EXECUTE-1."""
    array = packed(header)
    data = b"\xc1\xc0\xc1" + len(array).to_bytes(2) + array + (b"" if command is None else packed(command))
    row = {"about": about, "data": data.hex(), "header": encode(header).json, "runs": runs}
    return row if command is None else row | {"command": encode(command).json}


def numbered(session: bytes, sequence: int, key: bytes = b"") -> list[Plain]:
    return [1000, 0, session, sequence, 1, KEY_MILLIS, key]


AFTER: list[Plain] = [
    [6000, 0, 1000, 15],
    [C, 0, 1, ()],
    [B, 5, 5, [[5, OK]]],
    [KEY, [6000, packed(put("z")), OK]],
]

SESSIONS: dict[str, Any] = {
    "id": "SESSIONS-COPIES",
    "comment": "Which commands run, in a log with retries, idempotency keys and an evicted session",
    "rules": ["EXECUTE-1", "EXECUTE-2", "EXECUTE-3", "EXECUTE-4", "EXECUTE-5"],
    "result": "valid",
    "headers": [
        entry("Opens a", [1000, 0, A, 2]),
        entry("The first command of a", numbered(A, 1), put("x"), runs=True),
        entry("The first use of the key", numbered(A, 2, KEY), put("x", 2), runs=True),
        entry("A copy", numbered(A, 1), put("x")),
        entry("The session is not open", numbered(C, 1), put("unknown")),
        entry("Opens b", [1000, 0, B, 2]),
        entry("No session, and an earlier time", [900, 0], put("x", 3), runs=True),
        entry("A retry with the key, in another session", numbered(B, 1, KEY), put("x", 2)),
        entry("Another command with the key", numbered(B, 2, KEY), put("reused")),
        entry("A number may be left out", numbered(B, 4), put("y"), runs=True),
        entry("A later command has had its turn", numbered(B, 3), put("overtaken")),
        entry("Opens c, and evicts a", [1000, 0, C, 2]),
        entry("The session has ended", numbered(A, 3), put("evicted")),
        entry("The key has just expired", [6000, 0, B, 5, 5, KEY_MILLIS, KEY], put("z"), runs=True),
    ],
    "sessions": b"".join(map(packed, AFTER)).hex(),
}
