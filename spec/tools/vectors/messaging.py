"""Vectors for ACTOR_MSG, ASK_REQ, ASK_RES, CONTEXT, REQUESTS and RESPONSES."""

from typing import Any

from spec.tools.vectors.ids import record
from spec.tools.vectors.msgpack_encoder import (
    Plain,
    as_bytes,
    deep_tuple,
    extension,
    fields,
    mapping,
    nested,
    packed,
)
from spec.tools.vectors.replicas import CALL, JOB, KEYED, QUEUE, SESSION, SOLD_OUT, stamp
from spec.tools.vectors.vector import Group, valid


def dataclass(name: str, /, **values: Plain) -> Plain:
    """An instance of a dataclass of `shop.orders`."""
    return extension(1, [f"shop.orders:{name}", fields(**values)])


def ask(id: str, comment: str, /, *rules: str, canonical: bool = True, **payload: Plain) -> Any:
    return valid(id, 5, "counter", fields(**payload), comment, *rules, canonical=canonical)


def answer(id: str, comment: str, rule: str, /, **payload: Plain) -> Any:
    return valid(id, 6, "", fields(**payload), comment, rule)


def requests(id: str, comment: str, rule: str, *items: Plain, session: bytes = b"", first_open: int = 0) -> Any:
    """A REQUESTS frame (SESSION-8). The id begins with the kind."""
    kind = id.partition("-")[0]
    content: Plain = [kind, session, first_open, items]
    return valid(f"REQUESTS-{id.upper()}", 22, "", fields(requests=packed(content)), comment, "SESSION-8", rule)


def responses(id: str, comment: str, rule: str, *answers: tuple[str, bytes]) -> Any:
    """A RESPONSES frame with the ids from 7 on (SESSION-8)."""
    rows = [(number, status, data) for number, (status, data) in enumerate(answers, 7)]
    return valid(f"RESPONSES-{id}", 23, "", fields(responses=packed(rows)), comment, "SESSION-8", rule)


GET = ("$counter/a", packed(extension(1, ["counter:Get", fields()])), None)
CURSOR = bytes.fromhex("feed") * 4 + stamp(6)
"""Without its position."""
REJECTED = packed(["SoldOut", "tea", packed(SOLD_OUT)])
TAKE: Plain = ["take", 100, 1, 20, 15]
REPORT: Plain = ["report", stamp(2), 1, "done", packed(record("shop:Receipt", number=5))]
CHANGES: Plain = [
    [CURSOR + stamp(7), "a", "ok", packed(5)],
    [CURSOR + stamp(8), "b", "deleted", b""],
    [CURSOR + stamp(9), "c", "failed", b"KeyError: 5"],
]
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
            "MESSAGE-DATACLASS", 1, "counter", dataclass("Add", amount=2), "A dataclass for an actor", "MSG-1"
        ),
        valid("MESSAGE-TO-NUMBER", 1, "@17", None, "An actor without a name goes by a number", "MSG-11"),
        ask(
            "ASK-PLAIN",
            "An ask with a timeout of five seconds",
            "MSG-3",
            id=1,
            timeout_ms=5000,
            message=dataclass("Get"),
        ),
        ask("ASK-NO-TIMEOUT", "An ask without timeout", "MSG-4", id=2, message=True),
        ask("ASK-TOO-LATE", "Its time is over", "MSG-4", id=3, timeout_ms=0, message=True),
        ask("ASK-NIL", "nil is a message", "VALUE-1", id=4, message=None),
        ask(
            "ASK-LARGEST",
            "u64 and u63 at their ends",
            "PAYLOAD-3",
            id=2**64 - 1,
            timeout_ms=2**63 - 1,
            message=None,
        ),
        ask(
            "ASK-UNKNOWN-FIELD",
            "What an unknown field holds is not decoded, so no unknown type can be in it",
            "PAYLOAD-1",
            "VALUE-2",
            id=5,
            message=None,
            trace=extension(1, ["no.such:Type", mapping()]),
            canonical=False,
        ),
        valid(
            "ASK-DEEP",
            5,
            "counter",
            as_bytes(fields(id=6, message=nested(255))),
            "The message's levels and the payload's are 256",
            "PAYLOAD-6",
        ),
        valid(
            "ASK-DEEP-BODY",
            5,
            "counter",
            as_bytes(fields(id=7, message=[deep_tuple(254)])),
            "The body of an extension value counts",
            "PAYLOAD-6",
        ),
        valid(
            "VALUE-REPLY-NEWER",
            6,
            "",
            fields(id=1, value=dataclass("Add", amount=2, unit="l")),
            "An unknown field of a reply is ignored",
            "VALUE-3",
            canonical=False,
        ),
        answer("ANSWER-VALUE", "The reply", "MSG-3", id=1, value=42),
        answer("ANSWER-NIL", "nil is a reply", "MSG-3", id=1, value=None),
        answer("ANSWER-DATACLASS", "A dataclass", "MSG-3", id=1, value=dataclass("Add", amount=2)),
        *(
            valid(
                f"ANSWER-{code}",
                6,
                "",
                fields(id=1, code=code, **({"error_type": kind} if kind else {}), text=why),
                "An error: a code and a text",
                "MSG-3",
            )
            for code, kind, why in FAILURES
        ),
        answer("ANSWER-BARE-CODE", "Only a code", "MSG-3", id=1, code="ACTOR_STOPPED"),
        answer(
            "ANSWER-NO-EFFECT",
            "The actor stopped while the message was still in its mailbox",
            "MSG-14",
            id=1,
            code="ACTOR_STOPPED",
            effect="no",
        ),
        answer(
            "ANSWER-APPLICATION-ERROR",
            "An application error with one argument and one attribute. An asker may ignore the last field",
            "VALUE-9",
            id=1,
            code="ACTOR_FAILED",
            error_type="SoldOut",
            text="tea",
            error=packed(SOLD_OUT),
        ),
        valid(
            "CONTEXT-PLAIN",
            21,
            "",
            fields(values=packed(fields(request_id="4bf92f35"))),
            "What travels with the next message",
            "MSG-13",
        ),
        requests("open", "A client opens a session", "SESSION-1", [7]),
        requests("close", "It ends its session", "SESSION-1", [7], session=SESSION),
        requests(
            "message",
            "A message with a budget, and the empty request after it. The client has given up serial 3",
            "SESSION-9",
            [7, 2, 1, *CALL, None, 4000],
            [8, 4, 2, "", b"", None, None],
            session=SESSION,
            first_open=2,
        ),
        requests(
            "message-key",
            "A message with an idempotency key",
            "SESSION-10",
            [7, 1, 0, *KEYED],
            session=SESSION,
            first_open=1,
        ),
        requests(
            "message-jobs",
            "A worker reports a result, and takes more jobs",
            "JOB-1",
            [7, 2, 1, QUEUE, packed(REPORT), None, None],
            [8, 3, 2, QUEUE, packed(TAKE), None, None],
            session=SESSION,
            first_open=2,
        ),
        requests(
            "heartbeat",
            "A worker lists two attempts, without a session",
            "JOB-9",
            [7, QUEUE, packed(["heartbeat", [stamp(1), 3], [stamp(2), 1]])],
        ),
        requests(
            "message-progress",
            "A worker reports progress",
            "JOB-10",
            [7, 2, 1, QUEUE, packed(["progress", [stamp(2), 1, packed("authorizing")]]), None, None],
            session=SESSION,
            first_open=2,
        ),
        requests("renew", "A renewal has no session", "LEASE-4", [7, "$lease/job", 41]),
        requests(
            "query",
            "Queries have no session. The second has a budget",
            "REPLICA-11",
            [7, *GET],
            [8, *GET, 4000],
        ),
        requests("forward", "A member passes a query on", "REPLICA-11", [7, *GET]),
        requests(
            "observe",
            "One observer knows no version, and the other waits for a change",
            "REPLICA-11",
            [7, *GET, None],
            [8, *GET, stamp(6)],
        ),
        requests(
            "changes",
            "One reader begins, and the other waits for a change",
            "CHANGES-2",
            [7, "$counter", *GET[1:], None, False],
            [8, "$counter", *GET[1:], CURSOR + stamp(9), True],
        ),
        responses(
            "SESSION",
            "A new session, a reply, a failure, and the statuses without data",
            "SESSION-3",
            ("ok", SESSION),
            ("ok", packed(5)),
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
            ("ok", packed([stamp(6), packed(5)])),
            ("unchanged", b""),
            ("rejected", packed([b"#" + bytes(range(16)), REJECTED])),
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
            ("ok", packed(None)),
            ("ok", packed([[stamp(2), 1, 1, *JOB, 60_000, None]])),
        ),
        responses("HEARTBEAT", "The worker should stop one attempt", "JOB-9", ("ok", packed([[stamp(2), 1]]))),
        responses(
            "CHANGES",
            "The last page, with an answer, a deletion and a failure; and a cursor that has expired",
            "CHANGES-2",
            ("ok", packed([CHANGES, CURSOR + stamp(9), True])),
            ("failed", b"$CursorExpiredError: the cursor is from before a restore"),
        ),
    ),
)
