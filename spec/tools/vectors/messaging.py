"""Vectors of ACTOR_MSG, ASK_REQ, ASK_RES, CONTEXT, REQUESTS and RESPONSES."""

from __future__ import annotations

from typing import Any

from spec.tools.vectors.ids import record
from spec.tools.vectors.msgpack_encoder import (
    FALSE,
    NIL,
    TRUE,
    Value,
    array,
    as_bytes,
    binary,
    deep_tuple,
    extension,
    fields,
    mapping,
    nested,
    text,
    uint,
)
from spec.tools.vectors.replicas import CALL, JOB, KEYED, QUEUE, SESSION, SOLD_OUT, stamp
from spec.tools.vectors.vector import Group, valid


def dataclass(name: str, /, **values: Value) -> Value:
    """An instance of a dataclass of `shop.orders`."""
    return extension(1, array(text(f"shop.orders:{name}"), fields(**values)))


def requests(id: str, comment: str, rule: str, *items: Value, session: bytes = b"", first_open: int = 0) -> Any:
    """A REQUESTS frame (SESSION-8). The id begins with the kind."""
    kind = id.partition("-")[0]
    content = array(text(kind), binary(session), uint(first_open), array(*items))
    return valid(
        f"REQUESTS-{id.upper()}", 22, "", fields(requests=binary(content.wire)), comment, "SESSION-8", rule
    )


def responses(id: str, comment: str, rule: str, *answers: tuple[str, bytes]) -> Any:
    """A RESPONSES frame with the ids from 7 on (SESSION-8)."""
    rows = (array(uint(number), text(status), binary(data)) for number, (status, data) in enumerate(answers, 7))
    return valid(
        f"RESPONSES-{id}", 23, "", fields(responses=binary(array(*rows).wire)), comment, "SESSION-8", rule
    )


GET = (text("$counter/a"), binary(extension(1, array(text("counter:Get"), fields())).wire), NIL)
CURSOR = bytes.fromhex("feed") * 4 + stamp(6)
"""Without its position."""
REJECTED = array(text("SoldOut"), text("tea"), binary(SOLD_OUT.wire)).wire
TAKE = array(text("take"), uint(100))
REPORT = array(
    text("report"), binary(stamp(2)), uint(1), text("done"), binary(record("shop:Receipt", number=uint(5)).wire)
)
CHANGES = array(
    array(binary(CURSOR + stamp(7)), text("a"), text("ok"), binary(uint(5).wire)),
    array(binary(CURSOR + stamp(8)), text("b"), text("deleted"), binary(b"")),
    array(binary(CURSOR + stamp(9)), text("c"), text("failed"), binary(b"KeyError: 5")),
)
FAILURES = (
    ("ACTOR_NOT_FOUND", "", "no actor is called counter"),
    ("ACTOR_STOPPED", "", "counter stopped before it answered"),
    ("ACTOR_FAILED", "ValueError", "amount must be positive, not -1"),
    ("MAILBOX_FULL", "", "1000 messages wait"),
    ("UNKNOWN_TYPE", "", "type 'shop.orders:Refund' is not admitted"),
    ("BAD_MESSAGE", "", "shop.orders:Order lacks its field 'id'"),
    ("NOT_PERMITTED", "", "change needs the role administrator"),
    ("BAD_REPLY", "", "cannot send a value of type socket.socket"),
    ("REPLY_TOO_LARGE", "", "ASK_RES frame of 20,000,000 bytes; the limit is 16,777,216"),
)

ASKS = Group(
    "valid/asking.json",
    "ACTOR_MSG, ASK_REQ, ASK_RES, CONTEXT, REQUESTS and RESPONSES",
    (
        valid(
            "MESSAGE-DATACLASS",
            1,
            "counter",
            dataclass("Add", amount=uint(2)),
            "A dataclass for an actor",
            "MSG-1",
        ),
        valid("MESSAGE-TO-NUMBER", 1, "@17", NIL, "An actor without a name goes by a number", "MSG-11"),
        valid(
            "ASK-PLAIN",
            5,
            "counter",
            fields(id=uint(1), timeout_ms=uint(5000), message=dataclass("Get")),
            "An ask with a timeout of five seconds",
            "MSG-3",
        ),
        valid(
            "ASK-NO-TIMEOUT", 5, "counter", fields(id=uint(2), message=TRUE), "An ask without timeout", "MSG-4"
        ),
        valid(
            "ASK-TOO-LATE",
            5,
            "counter",
            fields(id=uint(3), timeout_ms=uint(0), message=TRUE),
            "Its time is over",
            "MSG-4",
        ),
        valid("ASK-NIL", 5, "counter", fields(id=uint(4), message=NIL), "nil is a message", "VALUE-1"),
        valid(
            "ASK-LARGEST",
            5,
            "counter",
            fields(id=uint(2**64 - 1), timeout_ms=uint(2**63 - 1), message=NIL),
            "u64 and u63 at their ends",
            "PAYLOAD-3",
        ),
        valid(
            "ASK-UNKNOWN-FIELD",
            5,
            "counter",
            fields(id=uint(5), message=NIL, trace=extension(1, array(text("no.such:Type"), mapping()))),
            "What an unknown field holds is not decoded, so no unknown type can be in it",
            "PAYLOAD-1",
            "VALUE-2",
            canonical=False,
        ),
        valid(
            "ASK-DEEP",
            5,
            "counter",
            as_bytes(fields(id=uint(6), message=nested(255))),
            "The message's levels and the payload's are 256",
            "PAYLOAD-6",
        ),
        valid(
            "ASK-DEEP-BODY",
            5,
            "counter",
            as_bytes(fields(id=uint(7), message=array(deep_tuple(254)))),
            "The body of an extension value counts",
            "PAYLOAD-6",
        ),
        valid("ANSWER-VALUE", 6, "", fields(id=uint(1), value=uint(42)), "The reply", "MSG-3"),
        valid("ANSWER-NIL", 6, "", fields(id=uint(1), value=NIL), "nil is a reply", "MSG-3"),
        valid(
            "ANSWER-DATACLASS",
            6,
            "",
            fields(id=uint(1), value=dataclass("Add", amount=uint(2))),
            "A dataclass",
            "MSG-3",
        ),
        *(
            valid(
                f"ANSWER-{code}",
                6,
                "",
                fields(
                    id=uint(1), code=text(code), **({"error_type": text(kind)} if kind else {}), text=text(why)
                ),
                "An error: a code and a text",
                "MSG-3",
            )
            for code, kind, why in FAILURES
        ),
        valid(
            "ANSWER-BARE-CODE", 6, "", fields(id=uint(1), code=text("ACTOR_STOPPED")), "Only a code", "MSG-3"
        ),
        valid(
            "ANSWER-APPLICATION-ERROR",
            6,
            "",
            fields(
                id=uint(1),
                code=text("ACTOR_FAILED"),
                error_type=text("SoldOut"),
                text=text("tea"),
                error=binary(SOLD_OUT.wire),
            ),
            "An application error with one argument and one attribute. An asker may ignore the last field",
            "VALUE-9",
        ),
        valid(
            "CONTEXT-PLAIN",
            21,
            "",
            fields(values=binary(fields(request_id=text("4bf92f35")).wire)),
            "What travels with the next message",
            "MSG-13",
        ),
        requests("open", "A client opens a session", "SESSION-1", array(uint(7))),
        requests("close", "It ends its session", "SESSION-1", array(uint(7)), session=SESSION),
        requests(
            "message",
            "A message, and the empty request after it. The client has given up serial 3",
            "SESSION-9",
            array(uint(7), uint(2), uint(1), *CALL, NIL),
            array(uint(8), uint(4), uint(2), text(""), binary(b""), NIL, NIL),
            session=SESSION,
            first_open=2,
        ),
        requests(
            "message-key",
            "A message with an idempotency key",
            "SESSION-10",
            array(uint(7), uint(1), uint(0), *KEYED),
            session=SESSION,
            first_open=1,
        ),
        requests(
            "message-jobs",
            "A worker reports a result, and takes more jobs",
            "JOB-1",
            array(uint(7), uint(2), uint(1), text(QUEUE), binary(REPORT.wire), NIL, NIL),
            array(uint(8), uint(3), uint(2), text(QUEUE), binary(TAKE.wire), NIL, NIL),
            session=SESSION,
            first_open=2,
        ),
        requests("renew", "A renewal has no session", "LEASE-4", array(uint(7), text("$lease/job"), uint(41))),
        requests("query", "A query has no session", "REPLICA-11", array(uint(7), *GET)),
        requests("forward", "A member passes a query on", "REPLICA-11", array(uint(7), *GET)),
        requests(
            "observe",
            "One observer knows no version, and the other waits for a change",
            "REPLICA-11",
            array(uint(7), *GET, NIL),
            array(uint(8), *GET, binary(stamp(6))),
        ),
        requests(
            "changes",
            "One reader begins, and the other waits for a change",
            "CHANGES-2",
            array(uint(7), text("$counter"), *GET[1:], NIL, FALSE),
            array(uint(8), text("$counter"), *GET[1:], binary(CURSOR + stamp(9)), TRUE),
        ),
        responses(
            "SESSION",
            "A new session, a reply, a failure, and the statuses without data",
            "SESSION-3",
            ("ok", SESSION),
            ("ok", uint(5).wire),
            ("failed", b"ValueError: sold out"),
            *((status, b"") for status in ("expired", "outdated", "early")),
        ),
        responses(
            "REFUSED",
            "Each refusal, and an unknown outcome. The data is a text for people",
            "SESSION-3",
            ("not_executed", b"n1 does not lead"),
            ("overloaded", b"too many requests wait"),
            ("invalid", b"the address has a zero byte"),
            ("disk_full", b"the disks of n1 and n2 are full"),
            ("unsupported", b"n3 applies no batches"),
            ("uncertain", b"the term has ended"),
        ),
        responses(
            "OBSERVED",
            "A version with a reply; no change; and an application error with the version of several actors",
            "REPLICA-11",
            ("ok", array(binary(stamp(6)), binary(uint(5).wire)).wire),
            ("unchanged", b""),
            ("rejected", array(binary(b"#" + bytes(range(16))), binary(REJECTED)).wire),
        ),
        responses(
            "REJECTED",
            "An application error, and two failures that are not those of the actor",
            "REPLICA-1",
            ("rejected", REJECTED),
            ("failed", b"$IdempotencyKeyReusedError: the key came with another message before"),
            ("failed", b"$NotPermittedError: only replicated actors send Done"),
        ),
        responses(
            "JOBS",
            "The replies to a report and to a take",
            "JOB-1",
            ("ok", NIL.wire),
            ("ok", array(array(binary(stamp(2)), uint(1), uint(1), *JOB, uint(60_000))).wire),
        ),
        responses(
            "CHANGES",
            "The last page, with an answer, a deletion and a failure; and a cursor that has expired",
            "CHANGES-2",
            ("ok", array(CHANGES, binary(CURSOR + stamp(9)), TRUE).wire),
            ("failed", b"$CursorExpiredError: the cursor is from before a restore"),
        ),
    ),
)
