"""Vectors of `$replicas`: batches with their responses and the state after them, and table keys (REPLICA-*)."""

from __future__ import annotations

from typing import Any

from spec.tools.vectors.msgpack_encoder import (
    NIL,
    TRUE,
    Value,
    array,
    binary,
    extension,
    fields,
    sint,
    text,
    uint,
)
from spec.tools.vectors.requests import counts
from spec.tools.vectors.vector import Group

type Step = tuple[Value, str]
"""A run and its response: a status without data, or "ok:" or "failed:" and the data in hex."""

ACTOR = b"aevent/x"
CHANNEL = b"opayments\0\0event/x\0"
OWN = array()
TUPLE, DATETIME, DATE, UUID = 3, 7, 8, 12


def stamp(number: int, term: int = 1) -> bytes:
    return term.to_bytes(8) + number.to_bytes(8)


def record(number: int, free: int) -> bytes:
    """A version, and the one attribute of the actor (REPLICA-6)."""
    return stamp(number) + fields(free=binary(uint(free).wire)).wire


def bins(*parts: bytes | None) -> Value:
    return array(*(NIL if part is None else binary(part) for part in parts))


def request(serial: int, session: int = 2) -> Value:
    return counts(session, serial, 1, serial - 1)


def run(
    origin: Value,
    read: bytes | None = b"",
    new: bytes | None = None,
    *writes: Value,
    actor: bytes = ACTOR,
    status: str = "ok",
    reply: bytes = NIL.wire,
) -> Value:
    old, changed = (NIL if part is None else binary(part) for part in (read, new))
    return array(origin, binary(actor), old, changed, array(*writes), text(status), binary(reply))


def writing(origin: Value, *writes: Value) -> Value:
    """A run without an actor."""
    return run(origin, b"", None, *writes, actor=b"")


def state(*parts: bytes) -> bytes:
    return b"".join(binary(part).wire for part in parts)


def vector(id: str, comment: str, rules: tuple[str, ...], result: str, **content: Any) -> Any:
    return {"id": id, "comment": comment, "rules": list(rules), "result": result, **content}


def log(id: str, comment: str, *batches: list[Step], after: bytes, rules: tuple[str, ...]) -> Any:
    def entry(steps: list[Step]) -> Any:
        runs = array(*(each for each, _ in steps))
        responses = [response.partition(":")[::2] for _, response in steps]
        return {"data": runs.wire.hex(), "runs": runs.json, "responses": responses}

    return vector(f"RUNS-{id}", comment, rules, "valid", batches=list(map(entry, batches)), state=after.hex())


def keys(id: str, comment: str, *pairs: tuple[Value, str]) -> Any:
    rows = [
        {"value": value.json, "data": value.wire.hex(), "key": key.replace(" ", "")} for value, key in pairs
    ]
    return vector(f"KEYS-{id}", comment, ("REPLICA-7",), "valid", keys=rows)


def bad_batch(id: str, comment: str, batch: Value) -> Any:
    return vector(f"BAD-BATCH-{id}", comment, ("REPLICA-2",), "invalid", batch=batch.wire.hex())


def bad_run(id: str, comment: str, wrong: Value) -> Any:
    """The batch begins with a valid run."""
    return bad_batch(id, comment, array(writing(OWN), wrong))


def bad_state(id: str, comment: str, data: bytes) -> Any:
    return vector(f"BAD-STATE-{id}", comment, ("REPLICA-5",), "invalid", state=data.hex())


OK = "ok:c0"
ONE, TWO = CHANNEL + stamp(1), CHANNEL + stamp(2)
LETTER = (1000).to_bytes(8) + bins(uint(5).wire, None, bytes(16)).wire

REPLICAS = Group(
    "replicas.json",
    "Batches with their responses and the state after them, table keys, and what is invalid",
    (
        log(
            "EMPTY", "An empty batch, and a state without keys", [], after=b"", rules=("REPLICA-2", "REPLICA-5")
        ),
        log(
            "VERSION",
            "A run needs the version that it has read, also if it writes nothing. Its serial stays open",
            [
                (run(request(1), b"", record(1, 9)), OK),
                (run(request(2), b"", record(2, 8)), "early"),
                (run(request(2), stamp(1, term=2), record(3, 7)), "early"),
                (run(request(2), stamp(3)), "early"),
                (run(request(2), None), "early"),
            ],
            [(run(request(2), stamp(1), record(4, 6), reply=b"\x06"), "ok:06")],
            after=state(ACTOR, record(4, 6)),
            rules=("REPLICA-3", "REPLICA-4"),
        ),
        log(
            "SESSION",
            "The session is asked first. It stores the response, also of a message that has failed",
            [
                (run(request(2), b"", record(1, 9)), "early"),
                (run(request(1, session=3), b"", record(2, 8)), "expired"),
                (run(request(1), status="failed", reply=b"No"), "failed:4e6f"),
                (run(request(1), b"", record(3, 7)), "failed:4e6f"),
                (run(counts(2, 3, 1, 1), b"", record(4, 6)), OK),
            ],
            [(run(request(2), stamp(4), record(5, 5)), "outdated"), (run(request(3), None), OK)],
            after=state(ACTOR, record(4, 6)),
            rules=("REPLICA-3", "REPLICA-4"),
        ),
        log(
            "FIRST",
            "A stored message takes effect only if it is the first of its channel, and so only once",
            [(writing(OWN, bins(ONE, LETTER), bins(TWO, LETTER)), OK)],
            [
                (writing(bins(CHANNEL, TWO), bins(TWO)), "early"),
                (run(bins(CHANNEL, ONE), stamp(9), None, bins(ONE)), "early"),
                (writing(bins(CHANNEL, ONE), bins(ONE)), OK),
                (writing(bins(CHANNEL, ONE), bins(TWO)), "early"),
            ],
            after=state(TWO, LETTER),
            rules=("REPLICA-3", "REPLICA-6"),
        ),
        log(
            "RECORD",
            "An empty record deletes the actor, a version alone keeps its attributes, and nil keeps all",
            [
                (run(OWN, b"", record(1, 9)), OK),
                (run(OWN, stamp(1), b""), OK),
                (run(OWN, b"", record(2, 8)), OK),
                (run(OWN, stamp(2), stamp(3)), OK),
                (run(OWN, stamp(3)), OK),
            ],
            after=state(ACTOR, record(3, 8)),
            rules=("REPLICA-4",),
        ),
        log(
            "WRITES",
            "Writes apply in order, a range excludes its stop, and the state has the order of unsigned bytes",
            [(writing(OWN, *(bins(key, b"") for key in (b"z\xff", b"z\0", b"z", b"y", b"w", b"v"))), OK)],
            [(writing(OWN, bins(b"v", None, b"y"), bins(b"w", b"1"), bins(b"y"), bins(b"y")), OK)],
            after=state(b"w", b"1", b"z", b"", b"z\0", b"", b"z\xff", b""),
            rules=("REPLICA-4", "REPLICA-5"),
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
        bad_batch("NIL", "The batch is no array", NIL),
        bad_batch("CALL", "The command of a client is no batch", array(text("event"), binary(NIL.wire), NIL)),
        bad_run("FIELDS", "The reply is missing", array(OWN, *[binary(b"")] * 2, NIL, array(), text("ok"))),
        bad_run("ORIGIN", "A request has three numbers", run(counts(2, 1, 1))),
        bad_run("SERIAL", "The serial is 2^63", run(request(2**63))),
        bad_run("PREFIX", "The prefix is a str", run(array(text("o"), binary(ONE)))),
        bad_run("RECORD", "The record is shorter than a version", run(OWN, b"", stamp(1)[1:])),
        bad_run("ACTOR", "A record has no actor", run(OWN, b"", record(1, 9), actor=b"")),
        bad_run("KEY", "A key is empty", writing(OWN, bins(b"", b"1"))),
        bad_run("VALUE", "A value is nil", writing(OWN, bins(b"k", None))),
        bad_run("RANGE", "A range is empty", writing(OWN, bins(b"k", None, b"k"))),
        bad_run("STATUS", "Only the members answer early", run(OWN, status="early")),
        bad_state("ORDER", "The keys are not in order", state(b"b", b"", b"a", b"")),
        bad_state("TWICE", "A key is there twice", state(b"a", b"", b"a", b"")),
        bad_state("KEY", "A key is empty", state(b"", b"1")),
        bad_state("STR", "A key is a str", text("a").wire + state(b"")),
        bad_state("END", "The last key has no value", state(b"a")),
        bad_state("CUT", "The last key is incomplete", state(b"a", b"", b"bcd")[:-1]),
    ),
)
