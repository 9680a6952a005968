"""Cases for application errors and idempotency keys (VALUE-9, SESSION-10)."""

from conformance.case import Harm, case
from conformance.cases.common.sessions import (
    CAPS,
    COUNTER,
    failed,
    ok,
    open_session,
    open_sessions,
    session_message,
)
from conformance.cases.common.steps import start_single_node
from conformance.cases.requests.replicated_store import MINUTE_MS, counter_record, now_ms, start_as_successor
from conformance.cases.requests.sessions import expect_count
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Response
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import stamp
from conformance.wire.describe import response_text, value_text
from conformance.wire.msgpack_writer import Raw
from conformance.wire.value import Dataclass, pack


def _expect_error(data: bytes) -> None:
    """Require `data` to be the encoded application error with which a counter answers `[reject]`."""
    match error := Response("ok", data).value:
        case Dataclass("casty:Error", {"value": [str(), "no", list(), dict()]}):
            pass
        case _:
            raise ExpectationFailed("casty:Error with the text no (VALUE-9)", value_text(error))


@case("Q-66", "VALUE-9", "REPLICA-1", harm=Harm.PROTOCOL, capabilities=CAPS)
async def application_error_is_a_value(env: CaseEnv) -> None:
    """An application error reaches the caller as a value, and leaves the actor unchanged.

    given: n1 leads a single-node cluster
    when: a client sends reject to a counter, in a session and by an ASK_REQ
    expect: the status `rejected` in the session, and ACTOR_FAILED with the field error for the ask. Both carry
        a casty:Error value. The counter is still 0
    why: clients need to catch the error by its type
    """
    _, client = await start_single_node(env)
    response = await (await open_session(client)).ask(session_message(1, ["reject"]))
    match response.status == "rejected" and response.value:
        case [str(), "no", bytes(error)]:
            _expect_error(error)
        case _:
            raise ExpectationFailed("rejected with [type, no, error] (REPLICA-1)", response_text(*response))
    answer = await client.ask(COUNTER, ["reject"])
    answer.expect(code="ACTOR_FAILED")
    if answer.get("error") is None:
        raise answer.failure("the field error (VALUE-9)", "none")
    _expect_error(answer["error"])
    await expect_count(client, 0)


@case("Q-67", "SESSION-10", capabilities=CAPS)
async def message_with_a_key_runs_once(env: CaseEnv) -> None:
    """A message with an idempotency key takes effect once, even across sessions.

    given: n1 leads a single-node cluster, and a client has two sessions
    when: it adds 5 with a key, and retries in the other session using a longer msgpack encoding. It reuses
        the key to add 6, and for another counter. It sends fail and reject with new keys, and then adds 1
        with each of those keys. Finally it sends an empty key, and keys of 256 and 255 bytes
    expect: the add and its retry both return 5. Reusing the key fails with $IdempotencyKeyReusedError for the
        same counter, and works for the other. The key sent with fail remains unused, but the one sent with
        reject is consumed. The empty and 256-byte keys get `invalid`, and the 255-byte key works
    why: a retried HTTP request may reach a different worker process
    """
    _, client = await start_single_node(env)
    one, other = await open_sessions(client, 2)
    reused = failed("$IdempotencyKeyReusedError")
    await one.expect(ok(5), session_message(1, ["add", 5], key="k"))
    await other.expect(ok(5), session_message(1, ["add", Raw(b"\xcd\0\5")], key="k"))
    await other.expect(reused, session_message(2, ["add", 6], key="k"))
    await other.expect(ok(6), session_message(3, ["add", 6], to="$counter/b", key="k"))
    await one.expect(failed("ValueError"), session_message(2, ["fail"], key="failed"))
    await one.expect(ok(6), session_message(3, ["add", 1], key="failed"))
    await one.expect("rejected", session_message(4, ["reject"], key="rejected"))
    await one.expect(reused, session_message(5, ["add", 1], key="rejected"))
    for key in ("", "é" * 128):
        await one.expect("invalid", session_message(6, ["add", 1], key=key))
    await one.expect(ok(7), session_message(6, ["add", 1], key="k" * 255))


def _idempotency_record(key: str, expires: int) -> dict[bytes, bytes]:
    """Return the store entries which record that the message `[add, 1]` with this key got the reply "stored".

    `expires` is the record's expiry time in milliseconds since the Unix epoch (SESSION-10).
    """
    record_key = f"y{COUNTER}\0{key}".encode()
    value = pack([expires, pack(["add", 1]), "ok", pack("stored")])
    return {record_key: value, b"e" + expires.to_bytes(8) + record_key: b""}


@case("Q-68", "SESSION-10", "REPLICA-6", capabilities=CAPS)
async def new_leader_knows_the_idempotency_keys(env: CaseEnv) -> None:
    """A new leader answers a retry from its predecessor's idempotency record until the record expires.

    given: n2 has written a counter with the value 5, and two idempotency keys. One expires in an hour, and the
        other has just expired. Then n1 is elected
    when: a client retries the message of the first key, and twice that of the second
    expect: the stored reply for the first key. The message with the expired key runs once more, so both of its
        retries return 6
    why: clients retry after a failover, and the new leader may be a different implementation
    """
    keys = {b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 5)}
    keys |= _idempotency_record("recent", now_ms() + 60 * MINUTE_MS) | _idempotency_record(
        "old", now_ms() - MINUTE_MS
    )
    _, client = await start_as_successor(env, keys)
    session = await open_session(client)
    await session.expect(ok("stored"), session_message(1, ["add", 1], key="recent"))
    for sequence_number in (2, 3):
        await session.expect(ok(6), session_message(sequence_number, ["add", 1], key="old"))
