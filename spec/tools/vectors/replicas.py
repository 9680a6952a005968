"""Vectors of replicated actors: logs with the snapshot after them, table keys, ids, and what is invalid."""

from __future__ import annotations

from typing import Any

from spec.tools.vectors.ids import IDS, JOB_ID, JOB_TEXT, record
from spec.tools.vectors.msgpack_encoder import (
    FALSE,
    NIL,
    TRUE,
    Value,
    array,
    binary,
    extension,
    fields,
    mapping,
    sint,
    text,
    uint,
)
from spec.tools.vectors.vector import Group

type Step = dict[str, Any]

MARK = b"\xc1"
SESSION = bytes.fromhex("5e551011") * 4
TUPLE, DATETIME, DATE, UUID = 3, 7, 8, 12


def stamp(number: int, first_index: int = 2) -> bytes:
    return first_index.to_bytes(8) + number.to_bytes(8)


def bins(*parts: bytes) -> Value:
    return array(*map(binary, parts))


def batch_fields(
    previous: bytes, own: bytes, keys: dict[bytes, bytes | None], *ranges: Value, time: int = 1000
) -> list[Value]:
    writes = ((binary(key), NIL if value is None else binary(value)) for key, value in keys.items())
    return [binary(previous), binary(own), uint(time), array(*ranges), mapping(*writes)]


def batch(
    previous: bytes, own: bytes, keys: dict[bytes, bytes | None], *ranges: Value, time: int = 1000
) -> Step:
    content = array(*batch_fields(previous, own, keys, *ranges, time=time))
    return {"data": (MARK + content.wire).hex(), "batch": content.json}


def command(value: Value, before: bytes = b"") -> Step:
    return {"data": (before + value.wire).hex(), "command": value.json}


def state(last: bytes, time: int, *keys_and_values: bytes) -> bytes:
    """REPLICA-5."""
    return b"".join(binary(part).wire for part in (last, time.to_bytes(8), *keys_and_values))


def state_with(last: bytes, keys: dict[bytes, bytes]) -> bytes:
    return state(last, 1000, *(part for pair in sorted(keys.items()) for part in pair))


def snapshot(store: bytes, callback: bytes | None = None, *, size: int | None = None) -> bytes:
    """REQUEST-5. `size` replaces the right one."""
    head = MARK + (len(store) if size is None else size).to_bytes(8)
    return head + (b"\0" + store if callback is None else b"\1" + store + callback)


def vector(id: str, comment: str, rules: tuple[str, ...], result: str, **content: Any) -> Any:
    return {"id": id, "comment": comment, "rules": list(rules), "result": result, **content}


def log(id: str, comment: str, *steps: Step, after: bytes, rules: tuple[str, ...]) -> Any:
    return vector(f"STORE-{id}", comment, rules, "valid", entries=list(steps), snapshot=after.hex())


def keys(id: str, comment: str, *pairs: tuple[Value, str]) -> Any:
    rows = [
        {"value": value.json, "data": value.wire.hex(), "key": key.replace(" ", "")} for value, key in pairs
    ]
    return vector(f"KEYS-{id}", comment, ("REPLICA-7",), "valid", keys=rows)


def bad(id: str, comment: str, rule: str, **data: bytes) -> Any:
    """A vector of one `command`, `snapshot`, `requests` or `responses` that no node can read."""
    [(kind, content)] = data.items()
    return vector(f"BAD-{id}", comment, (rule,), "invalid", **{kind: content.hex()})


def bad_batch(id: str, comment: str, place: int, *wrong: Value) -> Any:
    """A batch in which these values replace one field."""
    content = batch_fields(b"", stamp(1), {})
    content[place : place + 1] = wrong
    return bad(f"BATCH-{id}", comment, "REPLICA-2", command=MARK + array(*content).wire)


def bad_state(id: str, comment: str, data: bytes) -> Any:
    return bad(f"STATE-{id}", comment, "REPLICA-5", snapshot=snapshot(data))


def bad_requests(id: str, comment: str, kind: str, session: bytes, *item: Value) -> Any:
    content = array(text(kind), binary(session), uint(1), array(array(*item)))
    return bad(f"REQUESTS-{id}", comment, "SESSION-8", requests=content.wire)


PUT = fields(op=text("put"), key=text("a"), value=uint(1))
DICTIONARY = array(array(text("a"), uint(1))).wire
EMPTY = state(stamp(1), 1000)
ADD = binary(array(text("add"), uint(5)).wire)
CALL = (text("$counter/a"), ADD, NIL)
KEYED = (*CALL, text("order-7"))
DUE = (9000).to_bytes(8)
SENT = (1000).to_bytes(8)
LEASE = {
    "token": uint(7),
    "owner": text("client:web"),
    "holder": text("web"),
    "store": binary(bytes(16)),
    "boot": binary(bytes(16)),
    "millis": uint(10_000),
    "renewals": uint(0),
}
EXPIRES = 86_401_000
ID = binary(bytes(range(16)))
EACH_KIND: dict[bytes, bytes] = {
    b"a$lease/job": stamp(1) + fields(**{name: binary(value.wire) for name, value in LEASE.items()}).wire,
    b"aevent/x": stamp(6) + fields(free=binary(uint(9).wire), holds=uint(0)).wire,
    b"cevent\0" + stamp(6): b"+x",
    b"cevent\0" + stamp(8): b"-y",
    b"d" + DUE + stamp(2) + b"event/x": b"",
    b"d" + DUE + stamp(3) + b"event/x": b"",
    b"e" + EXPIRES.to_bytes(8) + b"yevent/x\0order-7": b"",
    b"e" + (604_801_000).to_bytes(8) + b"cevent\0" + stamp(8): b"",
    b"fevent": array(binary(stamp(7)), NIL, binary(b"")).wire,
    b"ievent/x\0e" + stamp(3): DUE,
    b"k": (7).to_bytes(8),
    b"levent": stamp(8),
    b"opayments\0event/x\0" + stamp(4): SENT + array(ADD, NIL, ID, NIL).wire,
    b"p" + SESSION + (1).to_bytes(8): array(array(uint(1), text("ok"), binary(uint(9).wire))).wire,
    b"revent/x\0\0\0sann\0\0": bins(text("ann").wire, uint(2).wire).wire,
    b"s" + SESSION: array(text("client:web"), uint(1), uint(1000)).wire,
    b"tevent/x\0" + DUE + stamp(2): array(ADD, NIL, text("o"), uint(0), ID).wire,
    b"tevent/x\0" + DUE + stamp(3): array(ADD, NIL, text("e"), uint(8000), ID).wire,
    b"xpayments\0event/x\0" + stamp(5): SENT + array(ADD, NIL, ID, text("KeyError: 5")).wire,
    b"yevent/x\0order-7": array(uint(EXPIRES), ADD, text("ok"), binary(uint(9).wire)).wire,
}

QUEUE = "$jobs/shop:Charge"
CHARGE = record("shop:Charge", cents=uint(250))
SOLD_OUT = record(
    "casty:Error", value=array(text("shop:SoldOut"), text("tea"), array(text("tea")), fields(left=uint(0)))
)
JOB = (binary(JOB_ID), text("order/7"), binary(CHARGE.wire), NIL)
"""The id, the actor, the job and its context."""
ENTRY = array(*JOB, TRUE, TRUE, uint(60_000), NIL, uint(1000), uint(300_000))
WAITING = (uint(1000), uint(1000), text("waiting"), binary(b""), uint(0), uint(0))
PROGRESS = array(*WAITING, FALSE, FALSE, text(""), NIL, NIL, binary(bytes(range(4))))
COUNTS = fields(waiting=uint(1), running=uint(0), paused=uint(0), failed=uint(0))
FAILED = record("casty:Failed", job=CHARGE, error=SOLD_OUT, may_have_acted=FALSE, id=text(JOB_TEXT))
END = array(
    binary(stamp(1)), binary(array(text("enqueue"), binary(stamp(1)), ENTRY).wire), text("SoldOut: tea")
)
TABLES = {"entries": uint(0), "progress": uint(1), "line": uint(2)}
FIGURES = {"counts": COUNTS, "attempts": uint(1), "failures": uint(1), "served": uint(1000)}


def queue_row(table: int, key: bytes, value: Value) -> dict[bytes, bytes]:
    """REPLICA-6, REPLICA-7."""
    place = b"b" + key.replace(b"\0", b"\0\xff") + b"\0\0"
    return {f"r{QUEUE}\0".encode() + table.to_bytes(2) + place: bins(binary(key).wire, value.wire).wire}


JOBS: dict[bytes, bytes] = {
    f"a{QUEUE}".encode(): stamp(8)
    + fields(**TABLES, **{name: binary(each.wire) for name, each in FIGURES.items()}).wire,
    b"jorder/7\0" + stamp(1): QUEUE.encode(),
    b"jorder/7\0" + stamp(2): QUEUE.encode(),
    f"oorder/7\0{QUEUE}\0".encode() + stamp(7): SENT
    + array(binary(FAILED.wire), NIL, binary(JOB_ID), END).wire,
    **queue_row(0, stamp(2), ENTRY),
    **queue_row(1, stamp(2), PROGRESS),
    **queue_row(2, SENT + stamp(2), NIL),
}

SEAT = record("shop:Seat", **{"row": text("row"), "$loose": array(text("row"))})
"""Its field is declared as an integer (VALUE-12)."""
SAMPLE = array(binary(SEAT.wire), binary(b"tsrow\0\0\0"), uint(1))
NOTES: dict[bytes, bytes] = {
    b"ahall": stamp(1) + fields(**{"sold": uint(0), "": fields(sold=array(text(""), array(SAMPLE)))}).wire,
    b"rhall\0\0\0ti\x81\3\0": bins(record("shop:Seat", row=uint(3)).wire, NIL.wire).wire,
}

REPLICAS = Group(
    "replicas.json",
    "Logs with the snapshot after them, table keys, ids, and what is invalid",
    (
        log(
            "UNUSED",
            "Without a batch, the snapshot is the state of the callback",
            command(PUT),
            after=DICTIONARY,
            rules=("REQUEST-1", "REQUEST-5"),
        ),
        log(
            "EMPTY",
            "A batch without writes changes the stamp and the time. The callback has got no command",
            batch(b"", stamp(1), {}),
            after=snapshot(EMPTY),
            rules=("REPLICA-2", "REPLICA-5", "REQUEST-5"),
        ),
        log(
            "BOTH",
            "A user's value between two batches is no part of their chain",
            batch(b"", stamp(1), {b"z": b"1"}),
            command(PUT),
            batch(stamp(1), stamp(2), {b"y": b"2"}),
            after=snapshot(state(stamp(2), 1000, b"y", b"2", b"z", b"1"), DICTIONARY),
            rules=("REQUEST-1", "REQUEST-5"),
        ),
        log(
            "RECOVERED",
            "A user's value from before a recovery has its old index, 14",
            command(PUT, MARK + MARK + (14).to_bytes(8)),
            after=DICTIONARY,
            rules=("RESTORE-2",),
        ),
        log(
            "CHAIN",
            "A batch that does not name the stamp of the store changes nothing, and neither does its successor",
            batch(stamp(9), stamp(10), {b"v": b""}),
            batch(b"", stamp(11), {b"w": b""}),
            batch(b"", stamp(12), {b"x": b""}, time=5000),
            batch(stamp(12), stamp(13), {b"y": b""}),
            batch(stamp(11), stamp(1, first_index=6), {b"z": b""}),
            after=snapshot(state(stamp(1, first_index=6), 1000, b"w", b"", b"z", b"")),
            rules=("REPLICA-3", "REPLICA-4"),
        ),
        log(
            "TIME",
            "The time of the store is the highest one",
            batch(b"", stamp(1), {}, time=3000),
            batch(stamp(1), stamp(2), {}, time=2000),
            after=snapshot(state(stamp(2), 3000)),
            rules=("REQUEST-3",),
        ),
        log(
            "WRITES",
            "Ranges come first and exclude their stop. The state has the order of unsigned bytes",
            batch(b"", stamp(1), dict.fromkeys((b"z\xff", b"z\0", b"z", b"y", b"w", b"v", b"u"), b"")),
            batch(stamp(1), stamp(2), {b"w": b"1", b"u": None, b"q": None}, bins(b"v", b"y")),
            after=snapshot(state(stamp(2), 1000, b"w", b"1", b"y", b"", b"z", b"", b"z\0", b"", b"z\xff", b"")),
            rules=("REPLICA-3", "REPLICA-5"),
        ),
        log(
            "KINDS",
            "One key of each kind but those of jobs, and a lease",
            batch(b"", stamp(9), {**EACH_KIND}),
            after=snapshot(state_with(stamp(9), EACH_KIND)),
            rules=("REPLICA-6", "SESSION-5", "SESSION-10", "CHANGES-1", "LEASE-1"),
        ),
        log(
            "JOBS",
            "A queue with a job that waits, and the outcome of another job on its way to the actor",
            batch(b"", stamp(9), {**JOBS}),
            after=snapshot(state_with(stamp(9), JOBS)),
            rules=("JOB-3", "JOB-5"),
        ),
        log(
            "NOTES",
            "The key of a row is a named tuple, so the actor has a note with its sample",
            batch(b"", stamp(2), dict(NOTES)),
            after=snapshot(state_with(stamp(2), NOTES)),
            rules=("REPLICA-6",),
        ),
        keys(
            "INTEGERS",
            "The first byte orders the signs and the sizes",
            (sint(-256), "69 7e feff"),
            (sint(-255), "69 7f 00"),
            (sint(-1), "69 7f fe"),
            (uint(0), "69 80"),
            (TRUE, "69 81 01"),
            (uint(256), "69 82 0100"),
        ),
        keys(
            "KINDS",
            "One or more keys of each other kind",
            (NIL, "61"),
            (binary(b"\0\xff"), "62 00ff ff 0000"),
            (extension(DATE, text("0001-01-02")), "64 81 02"),
            (extension(DATETIME, array(text("0001-01-01T00:00:01.000000"), uint(0), NIL)), "6c 83 0f4240"),
            (
                extension(DATETIME, array(text("0001-01-01T02:00:01.000000+02:00"), uint(0), NIL)),
                "6d 83 0f4240",
            ),
            (text(""), "73 0000"),
            (text("a"), "73 61 0000"),
            (text("a\0"), "73 61 00ff 0000"),
            (text("é"), "73 c3a9 0000"),
            (extension(TUPLE, array()), "74 00"),
            (extension(TUPLE, array(text("a"), uint(1))), "74 73610000 698101 00"),
            (extension(UUID, bytes(range(16))), "75 000102030405060708090a0b0c0d0e0f"),
        ),
        *IDS,
        bad("COMMAND-MARK", "Nothing follows the mark", "REQUEST-1", command=MARK),
        bad("RECOVERED-INDEX", "The old index is incomplete", "RESTORE-2", command=MARK + MARK + bytes(7)),
        bad("BATCH-NIL", "The batch is no array", "REPLICA-2", command=MARK + NIL.wire),
        bad_batch("FIELDS", "The keys are missing", 4),
        bad_batch("MORE", "There is one field more", 5, NIL),
        bad_batch("PREVIOUS", "The previous stamp is too short", 0, binary(stamp(1)[1:])),
        bad_batch("STAMP", "The stamp is empty", 1, binary(b"")),
        bad_batch("TIME", "The time is negative", 2, sint(-1)),
        bad_batch("TIME-BOOL", "The time is true", 2, TRUE),
        bad_batch("TIME-LARGE", "The time is 2^63", 2, uint(2**63)),
        bad_batch("RANGE", "A range is empty", 3, array(bins(b"k", b"k"))),
        bad_batch("KEY", "A key is empty", 4, mapping((binary(b""), binary(b"1")))),
        bad_batch("KEY-STR", "A key is a str", 4, fields(k=binary(b"1"))),
        bad_batch("VALUE-STR", "A value is a str", 4, mapping((binary(b"k"), text("1")))),
        bad("SNAPSHOT-HEAD", "The byte after the size is missing", "REQUEST-5", snapshot=MARK + bytes(8)),
        bad("SNAPSHOT-FLAG", "The byte after the size is 2", "REQUEST-5", snapshot=MARK + bytes(8) + b"\2"),
        bad(
            "SNAPSHOT-SIZE",
            "The state is shorter than its size",
            "REQUEST-5",
            snapshot=snapshot(EMPTY, size=99),
        ),
        bad("SNAPSHOT-REST", "Bytes follow the only state", "REQUEST-5", snapshot=snapshot(EMPTY) + DICTIONARY),
        bad_state("STAMP", "The stamp is too short", state(stamp(1)[1:], 1000)),
        bad_state("TIME", "The time is missing", binary(stamp(1)).wire),
        bad_state("ORDER", "The keys are not in order", state(stamp(1), 1000, b"z", b"", b"y", b"")),
        bad_state("TWICE", "A key is there twice", state(stamp(1), 1000, b"z", b"", b"z", b"")),
        bad_state("KEY", "A key is empty", state(stamp(1), 1000, b"", b"1")),
        bad_state("STR", "A key is a str", EMPTY + text("z").wire + binary(b"").wire),
        bad_state("END", "The last key has no value", state(stamp(1), 1000, b"z")),
        bad_state("CUT", "The last key is incomplete", state(stamp(1), 1000, b"y", b"", b"zzz")[:-1]),
        bad(
            "REQUESTS-FIELDS",
            "The items are missing",
            "SESSION-8",
            requests=array(text("open"), binary(b""), uint(0)).wire,
        ),
        bad_requests("KIND", "There is no such kind", "swap", b"", uint(1)),
        bad_requests("SESSION", "A message has no session", "message", b"", uint(1), uint(1), uint(0), *KEYED),
        bad_requests("ITEM", "A query has no context", "query", b"", uint(1), *CALL[:2]),
        bad_requests("ID", "The id is negative", "open", b"", sint(-1)),
        bad_requests("SERIAL", "The serial is 2^63", "message", SESSION, uint(1), uint(2**63), uint(0), *KEYED),
        bad_requests("AFTER", "after is true", "message", SESSION, uint(1), uint(1), TRUE, *KEYED),
        bad_requests("NO-KEY", "The key is missing", "message", SESSION, uint(1), uint(1), uint(0), *CALL),
        bad_requests("KEY", "The key is a bin", "message", SESSION, uint(1), uint(1), uint(0), *CALL, ADD),
        bad_requests("CURSOR", "The cursor is a str", "changes", b"", uint(1), *CALL, text("00"), FALSE),
        bad_requests("UP-TO-DATE", "up_to_date is nil", "changes", b"", uint(1), *CALL, NIL, NIL),
        bad_requests("ADDRESS", "The address is a bin", "query", b"", uint(1), binary(b"event"), ADD, NIL),
        bad(
            "RESPONSES-DATA",
            "The data is missing",
            "SESSION-8",
            responses=array(array(uint(1), text("ok"))).wire,
        ),
    ),
)
