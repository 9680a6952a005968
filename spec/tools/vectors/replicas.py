"""Vectors for replicated actors: logs and their resulting snapshots, table keys, ids, and invalid data."""

from typing import Any

from spec.tools.vectors.ids import IDS, JOB_ID, JOB_TEXT, record
from spec.tools.vectors.msgpack_encoder import Plain, encode, extension, fields, mapping, packed
from spec.tools.vectors.sessions import SESSIONS
from spec.tools.vectors.vector import Group

type Step = dict[str, Any]

MARK = b"\xc1"
STRICT = MARK + b"\xc0"
SESSION = bytes.fromhex("5e551011") * 4
TUPLE, DATETIME, DATE, UUID, SHARED = 3, 7, 8, 12, 20


def stamp(number: int, first_index: int = 2) -> bytes:
    return first_index.to_bytes(8) + number.to_bytes(8)


def batch_fields(
    previous: bytes, own: bytes, keys: dict[bytes, bytes | None], *ranges: Plain, time: int = 1000
) -> list[Plain]:
    return [previous, own, time, ranges, mapping(*keys.items())]


def batch(
    previous: bytes, own: bytes, keys: dict[bytes, bytes | None], *ranges: Plain, time: int = 1000
) -> Step:
    content = batch_fields(previous, own, keys, *ranges, time=time)
    return {"data": (MARK + packed(content)).hex(), "batch": encode(content).json}


def command(value: Plain, before: bytes = b"") -> Step:
    return {"data": (before + packed(value)).hex(), "command": encode(value).json}


def state(last: bytes, time: int, *keys_and_values: bytes) -> bytes:
    """REPLICA-5."""
    return b"".join(packed(part) for part in (last, time.to_bytes(8), *keys_and_values))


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


def attributes(id: str, comment: str, /, **values: Plain) -> Any:
    """The encoded values of one actor's attributes."""
    rows = [
        {"name": name, "value": encode(value).json, "data": packed(value).hex()}
        for name, value in values.items()
    ]
    return vector(f"ATTRIBUTES-{id}", comment, ("VALUE-16",), "valid", attributes=rows)


def keys(id: str, comment: str, *pairs: tuple[Plain, str]) -> Any:
    rows = [
        {"value": encode(value).json, "data": packed(value).hex(), "key": key.replace(" ", "")}
        for value, key in pairs
    ]
    return vector(f"KEYS-{id}", comment, ("REPLICA-7",), "valid", keys=rows)


def bad(id: str, comment: str, rule: str, **data: bytes) -> Any:
    """A vector of one `command`, `snapshot`, `requests` or `responses` that no node can read."""
    [(kind, content)] = data.items()
    return vector(f"BAD-{id}", comment, (rule,), "invalid", **{kind: content.hex()})


def bad_batch(id: str, comment: str, place: int, *wrong: Plain) -> Any:
    """A batch in which these values replace one field."""
    content = batch_fields(b"", stamp(1), {})
    content[place : place + 1] = wrong
    return bad(f"BATCH-{id}", comment, "REPLICA-2", command=MARK + packed(content))


def bad_state(id: str, comment: str, data: bytes) -> Any:
    return bad(f"STATE-{id}", comment, "REPLICA-5", snapshot=snapshot(data))


def bad_requests(id: str, comment: str, kind: str, session: bytes, *item: Plain) -> Any:
    content: Plain = [kind, session, 1, [item]]
    return bad(f"REQUESTS-{id}", comment, "SESSION-8", requests=packed(content))


PUT = fields(op="put", key="a", value=1)
DICTIONARY = packed([["a", 1]])
EMPTY = state(stamp(1), 1000)
ADD = packed(["add", 5])
CALL = ("$counter/a", ADD, None)
KEYED = (*CALL, "order-7")
DUE = (9000).to_bytes(8)
SENT = (1000).to_bytes(8)
LEASE: dict[str, Plain] = {
    "token": 7,
    "owner": "client:web",
    "holder": "web",
    "store": bytes(16),
    "boot": bytes(16),
    "millis": 10_000,
    "renewals": 0,
}
EXPIRES = 86_401_000
ID = bytes(range(16))
EACH_KIND: dict[bytes, bytes] = {
    b"a$lease/job": stamp(1) + packed(fields(**{name: packed(value) for name, value in LEASE.items()})),
    b"aevent/x": stamp(6) + packed(fields(free=packed(9), holds=0)),
    b"cevent\0" + stamp(6): b"+x",
    b"cevent\0" + stamp(8): b"-y",
    b"d" + DUE + stamp(2) + b"event/x": b"",
    b"d" + DUE + stamp(3) + b"event/x": b"",
    b"e" + EXPIRES.to_bytes(8) + b"yevent/x\0order-7": b"",
    b"e" + (604_801_000).to_bytes(8) + b"cevent\0" + stamp(8): b"",
    b"fevent": packed([stamp(7), None, b""]),
    b"ievent/x\0e" + stamp(3): DUE,
    b"k": (7).to_bytes(8),
    b"levent": stamp(8),
    b"opayments\0event/x\0" + stamp(4): SENT + packed([ADD, None, ID, None]),
    b"p" + SESSION + (1).to_bytes(8): packed([[1, "ok", packed(9)]]),
    b"revent/x\0\0\0sann\0\0": packed([packed("ann"), packed(2)]),
    b"s" + SESSION: packed(["client:web", 1, 1000]),
    b"tevent/x\0" + DUE + stamp(2): packed([ADD, None, "o", 0, ID]),
    b"tevent/x\0" + DUE + stamp(3): packed([ADD, None, "e", 8000, ID]),
    b"xpayments\0event/x\0" + stamp(5): SENT + packed([ADD, None, ID, "KeyError: 5"]),
    b"yevent/x\0order-7": packed([EXPIRES, ADD, "ok", packed(9)]),
}

QUEUE = "$jobs/shop:Charge"
CHARGE = record("shop:Charge", cents=250)
SOLD_OUT = record("casty:Error", value=["shop:SoldOut", "tea", ["tea"], fields(left=0)])
JOB = (JOB_ID, "order/7", packed(CHARGE), None)
"""The id, the actor, the job and its context."""
ENTRY: Plain = [*JOB, True, True, 60_000, None, 1000, 300_000, 5, "acme"]
POSITION = SENT + stamp(2)
SCHEDULING: tuple[Plain, ...] = (POSITION, False, 0, 0, 0, [], False)
"""The fields of a progress row from `position` on."""
WAITING = (1000, 1000, "waiting", b"", 0, 0)
PROGRESS: Plain = [*WAITING, False, False, "", None, None, bytes(range(4)), *SCHEDULING]
COUNTS = fields(waiting=1, running=0, paused=0, failed=0)
FAILED = record("casty:Failed", job=CHARGE, error=SOLD_OUT, may_have_acted=False, id=JOB_TEXT)
END: Plain = [stamp(1), packed(["enqueue", stamp(1), ENTRY]), "SoldOut: tea"]
TABLES = {"entries": 0, "progress": 1, "line": 2, "keys": 3, "backlog": 4, "ranking": 5}
FIGURES: dict[str, Plain] = {
    "counts": COUNTS,
    "attempts": 1,
    "failures": 1,
    "served": 1000,
    "per_key": 1,
    "bucket": [20, 19.0, 1000, 0, b""],
}


def queue_row(table: int, key: bytes | str, value: Plain) -> dict[bytes, bytes]:
    """REPLICA-6, REPLICA-7."""
    tagged = b"s" + key.encode() if isinstance(key, str) else b"b" + key
    place = tagged.replace(b"\0", b"\0\xff") + b"\0\0"
    return {f"r{QUEUE}\0".encode() + table.to_bytes(2) + place: packed([packed(key), packed(value)])}


JOBS: dict[bytes, bytes] = {
    f"a{QUEUE}".encode(): stamp(8)
    + packed(fields(**TABLES, **{name: packed(each) for name, each in FIGURES.items()})),
    b"h" + stamp(1): stamp(6) + packed("authorizing"),
    b"jorder/7\0" + stamp(1): QUEUE.encode(),
    b"jorder/7\0" + stamp(2): QUEUE.encode(),
    f"oorder/7\0{QUEUE}\0".encode() + stamp(7): SENT + packed([packed(FAILED), None, JOB_ID, END]),
    **queue_row(0, stamp(2), ENTRY),
    **queue_row(1, stamp(2), PROGRESS),
    **queue_row(2, POSITION, None),
    **queue_row(3, "acme", [0, POSITION, 0, b""]),
}

SEAT = record("shop:Seat", row="row", **{"$loose": ["row"]})
"""Its field is declared as an integer (VALUE-12)."""
SAMPLE: Plain = [packed(SEAT), b"tsrow\0\0\0", 1]
NOTES: dict[bytes, bytes] = {
    b"ahall": stamp(1) + packed(fields(sold=0, **{"": fields(sold=["", [SAMPLE]])})),
    b"rhall\0\0\0ti\x81\3\0": packed([packed(record("shop:Seat", row=3)), packed(None)]),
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
            "STRICT",
            "A strict command is a user's value after a prefix, and not a batch",
            command(PUT, STRICT),
            after=DICTIONARY,
            rules=("REQUEST-1",),
        ),
        log(
            "RECOVERED-STRICT",
            "A strict command from before a recovery keeps its prefix, after its old index",
            command(PUT, MARK + MARK + (14).to_bytes(8) + STRICT),
            after=DICTIONARY,
            rules=("RESTORE-2", "REQUEST-1"),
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
            batch(stamp(1), stamp(2), {b"w": b"1", b"u": None, b"q": None}, [b"v", b"y"]),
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
            "A queue with a job that waits, and the undelivered outcome and progress of another job",
            batch(b"", stamp(9), {**JOBS}),
            after=snapshot(state_with(stamp(9), JOBS)),
            rules=("JOB-3", "JOB-5", "JOB-7", "JOB-8", "JOB-10"),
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
            (-256, "69 7e feff"),
            (-255, "69 7f 00"),
            (-1, "69 7f fe"),
            (0, "69 80"),
            (True, "69 81 01"),
            (256, "69 82 0100"),
        ),
        keys(
            "KINDS",
            "One or more keys of each other kind",
            (None, "61"),
            (b"\0\xff", "62 00ff ff 0000"),
            (extension(DATE, "0001-01-02"), "64 81 02"),
            (extension(DATETIME, ["0001-01-01T00:00:01.000000", 0, None]), "6c 83 0f4240"),
            (extension(DATETIME, ["0001-01-01T02:00:01.000000+02:00", 0, None]), "6d 83 0f4240"),
            ("", "73 0000"),
            ("a", "73 61 0000"),
            ("a\0", "73 61 00ff 0000"),
            ("é", "73 c3a9 0000"),
            (extension(TUPLE, []), "74 00"),
            (extension(TUPLE, ["a", 1]), "74 73610000 698101 00"),
            (extension(UUID, bytes(range(16))), "75 000102030405060708090a0b0c0d0e0f"),
        ),
        *IDS,
        SESSIONS,
        attributes(
            "SHARED",
            "The attribute current and the first item of all are one list. The second item is only equal to it",
            current=extension(SHARED, [0, ["tea"]]),
            all=[extension(SHARED, [0, ["tea"]]), ["tea"]],
        ),
        bad("COMMAND-MARK", "Nothing follows the mark", "REQUEST-1", command=MARK),
        bad("RECOVERED-INDEX", "The old index is incomplete", "RESTORE-2", command=MARK + MARK + bytes(7)),
        bad("STRICT-EMPTY", "No value follows the prefix of a strict command", "REQUEST-1", command=STRICT),
        bad("BATCH-NUMBER", "The batch is not an array", "REPLICA-2", command=MARK + packed(1)),
        bad_batch("FIELDS", "The keys are missing", 4),
        bad_batch("MORE", "There is one field more", 5, None),
        bad_batch("PREVIOUS", "The previous stamp is too short", 0, stamp(1)[1:]),
        bad_batch("STAMP", "The stamp is empty", 1, b""),
        bad_batch("TIME", "The time is negative", 2, -1),
        bad_batch("TIME-BOOL", "The time is true", 2, True),
        bad_batch("TIME-LARGE", "The time is 2^63", 2, 2**63),
        bad_batch("RANGE", "A range is empty", 3, [[b"k", b"k"]]),
        bad_batch("KEY", "A key is empty", 4, mapping((b"", b"1"))),
        bad_batch("KEY-STR", "A key is a str", 4, fields(k=b"1")),
        bad_batch("VALUE-STR", "A value is a str", 4, mapping((b"k", "1"))),
        bad("SNAPSHOT-HEAD", "The byte after the size is missing", "REQUEST-5", snapshot=MARK + bytes(8)),
        bad("SNAPSHOT-FLAG", "The byte after the size is 3", "REQUEST-5", snapshot=MARK + bytes(8) + b"\3"),
        bad(
            "SNAPSHOT-SESSIONS-SIZE", "The sessions have no size", "EXECUTE-5", snapshot=MARK + bytes(8) + b"\2"
        ),
        bad(
            "SNAPSHOT-SIZE",
            "The state is shorter than its size",
            "REQUEST-5",
            snapshot=snapshot(EMPTY, size=99),
        ),
        bad("SNAPSHOT-REST", "Bytes follow the only state", "REQUEST-5", snapshot=snapshot(EMPTY) + DICTIONARY),
        bad_state("STAMP", "The stamp is too short", state(stamp(1)[1:], 1000)),
        bad_state("TIME", "The time is missing", packed(stamp(1))),
        bad_state("ORDER", "The keys are not in order", state(stamp(1), 1000, b"z", b"", b"y", b"")),
        bad_state("TWICE", "A key is there twice", state(stamp(1), 1000, b"z", b"", b"z", b"")),
        bad_state("KEY", "A key is empty", state(stamp(1), 1000, b"", b"1")),
        bad_state("STR", "A key is a str", EMPTY + packed("z") + packed(b"")),
        bad_state("END", "The last key has no value", state(stamp(1), 1000, b"z")),
        bad_state("CUT", "The last key is incomplete", state(stamp(1), 1000, b"y", b"", b"zzz")[:-1]),
        bad("REQUESTS-FIELDS", "The items are missing", "SESSION-8", requests=packed(["open", b"", 0])),
        bad_requests("KIND", "There is no such kind", "swap", b"", 1),
        bad_requests("SESSION", "A message has no session", "message", b"", 1, 1, 0, *KEYED),
        bad_requests("ITEM", "A query has no context", "query", b"", 1, *CALL[:2]),
        bad_requests("HEARTBEAT", "A heartbeat has no message", "heartbeat", b"", 1, QUEUE),
        bad_requests("ID", "The id is negative", "open", b"", -1),
        bad_requests("SERIAL", "The serial is 2^63", "message", SESSION, 1, 2**63, 0, *KEYED),
        bad_requests("AFTER", "after is true", "message", SESSION, 1, 1, True, *KEYED),
        bad_requests("NO-KEY", "The key is missing", "message", SESSION, 1, 1, 0, *CALL),
        bad_requests("KEY", "The key is a bin", "message", SESSION, 1, 1, 0, *CALL, ADD),
        bad_requests("BUDGET", "The budget is negative", "message", SESSION, 1, 1, 0, *KEYED, -1),
        bad_requests("BUDGET-NIL", "The budget is nil", "query", b"", 1, *CALL, None),
        bad_requests("CURSOR", "The cursor is a str", "changes", b"", 1, *CALL, "00", False),
        bad_requests("UP-TO-DATE", "up_to_date is nil", "changes", b"", 1, *CALL, None, None),
        bad_requests("ADDRESS", "The address is a bin", "query", b"", 1, b"event", ADD, None),
        bad("RESPONSES-DATA", "The data is missing", "SESSION-8", responses=packed([[1, "ok"]])),
    ),
)
